"""The page `/openapi.json`: the methods of typed services that HTTP can call, in OpenAPI 3.1."""

from __future__ import annotations

import json
from collections.abc import Iterable
from enum import EnumType, Flag
from typing import Annotated, Any
from urllib.parse import quote

import msgspec

from libevrpc.call.contract import Contract, MethodContract
from libevrpc.call.declared_errors import FIELDS_KEY, NAME_KEY
from libevrpc.encoding.typed.definitions import own_doc
from libevrpc.encoding.typed.other_types import is_array, is_model
from libevrpc.encoding.typed.parts import hints_in
from libevrpc.errors import StatusCode, errno_of
from libevrpc.protocols.http.call_mapping import status_of_error
from libevrpc.protocols.http.messages import HttpReply
from libevrpc.server.calls.offers import ObjectOffer, Offer

_REFERENCE = "#/components/schemas/{name}"
_ERROR, _MODEL = "libevrpc.Error", "pydantic.{model}"
_VALUE_KEYS = {"default", "examples", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"}
_ERROR_SCHEMA = {
    "type": "object",
    "required": ["error"],
    "properties": {
        "error": {
            "type": "object",
            "required": ["code", "errno", "text"],
            "properties": {
                "code": {"enum": [each.name for each in StatusCode if each]},
                "errno": {"type": "integer"},
                "text": {"type": "string"},
                "details": {"type": "object", "additionalProperties": {"type": "string"}},
            },
        }
    },
}
"""See `call_mapping.error_body`."""


def openapi_page(offers: Iterable[Offer], needs_token: bool) -> HttpReply:
    """Return the description of a server's typed services."""
    services = {
        each.name: each.contract
        for each in offers
        if isinstance(each, ObjectOffer) and each.contract
    }
    methods = [
        (name, contract, method)
        for name, contract in services.items()
        for method in contract.methods.values()
        if not any(method.streams)
    ]
    hints = [codec.hint for *_, each in methods for codec in (each.arguments, each.result)]
    hints += [
        error.codec.hint for each in services.values() for error in each.errors.by_class.values()
    ]
    schemas, components = _schemas(hints)
    schema_of = {id(hint): schema for hint, schema in zip(hints, schemas, strict=True)}
    document: dict[str, Any] = {
        "openapi": "3.1.0",
        "info": {"title": ", ".join(services) or "No typed services", "version": "1"},
        "tags": [{"name": name, "description": each.doc} for name, each in services.items()],
        "paths": {
            quote(f"/{name}/{method.name}"): {"post": _operation(name, contract, method, schema_of)}
            for name, contract, method in methods
        },
        "components": {"schemas": components | {_ERROR: _ERROR_SCHEMA}},
    }
    if needs_token:
        document["components"]["securitySchemes"] = {"token": {"type": "http", "scheme": "bearer"}}
        document["security"] = [{"token": []}]
    return HttpReply.json(200, document)


def _operation(
    service: str, contract: Contract, method: MethodContract, schema_of: dict[int, Any]
) -> dict[str, Any]:
    def body(schema: Any) -> dict[str, Any]:
        return {"content": {"application/json": {"schema": schema}}}

    error = {"$ref": _REFERENCE.format(name=_ERROR)}
    responses = {
        "200": {"description": "The result.", **body(schema_of[id(method.result.hint)])},
        "default": {"description": "The call has failed.", **body(error)},
    }
    for each in contract.errors.by_class.values():
        status = str(status_of_error(errno_of(each.code), each.code))
        found = responses.setdefault(status, {"description": "The call has failed.", **body(error)})
        fields = schema_of[id(each.codec.hint)].get("$ref", each.name).rpartition("/")[2]
        found["description"] += (
            f"\n\n`details.{NAME_KEY}` may be `{each.name}`; `details.{FIELDS_KEY}` then is the"
            f" JSON text of the schema `{fields}`. {own_doc(each.kind)}"
        ).rstrip()
    return {
        "operationId": f"{service}.{method.name}",
        "tags": [service],
        "summary": method.doc.partition("\n")[0],
        "description": method.doc,
        "requestBody": {"required": True, **body(schema_of[id(method.arguments.hint)])},
        "responses": responses,
    }


def _schemas(hints: list[Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the JSON Schema of each hint, and those to which they refer."""
    found = filter(is_model, hints_in(*hints, in_models=False))
    references, of_models = _model_schemas(list(dict.fromkeys(found)))

    def other_type(kind: type) -> dict[str, Any]:
        if is_array(kind):
            from libevrpc.encoding.typed.arrays import SCHEMA

            return dict(SCHEMA)
        return dict(references.get(kind, {"description": "Any value."}))

    def described(hint: Any) -> Any:
        try:
            msgspec.json.schema(hint, schema_hook=other_type)
        except TypeError:  # msgspec writes defaults without the hook for other types
            return Annotated[Any, msgspec.Meta(description="It has a default that JSON lacks.")]
        return hint

    schemas, components = msgspec.json.schema_components(
        list(map(described, hints)), schema_hook=other_type, ref_template=_REFERENCE
    )
    flags = {
        each.__name__
        for each in hints_in(*hints)
        if isinstance(each, EnumType) and issubclass(each, Flag)
    }
    for schema in components.values():
        if "enum" in schema and schema["title"] in flags:  # its members may be combined
            schema |= {"type": "integer", "examples": schema.pop("enum")}
    components |= of_models
    _drop_infinities([schemas, components])
    return schemas, components


def _model_schemas(models: list[Any]) -> tuple[dict[type, Any], dict[str, Any]]:
    """Return a reference for each of Pydantic's models, and the schemas by their names."""
    if not models:
        return {}, {}
    from pydantic.json_schema import GenerateJsonSchema, models_json_schema

    class Lenient(GenerateJsonSchema):
        def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> dict[str, Any]:
            return {}

    references, whole = models_json_schema(
        [(each, "validation") for each in models],
        schema_generator=Lenient,
        ref_template=_REFERENCE.format(name=_MODEL),
    )
    return (
        {model: reference for (model, _), reference in references.items()},
        {_MODEL.format(model=name): schema for name, schema in whole["$defs"].items()},
    )


def _drop_infinities(schema: Any) -> None:
    """Remove the defaults and limits that have NaN or infinity, which JSON lacks."""
    if isinstance(schema, dict):
        for key in schema.keys() & _VALUE_KEYS:
            if not _is_json(schema[key]):
                del schema[key]
    if isinstance(schema, dict | list | tuple):
        for each in schema.values() if isinstance(schema, dict) else schema:
            _drop_infinities(each)


def _is_json(value: Any) -> bool:
    try:
        json.dumps(value, allow_nan=False)
    except (TypeError, ValueError):
        return False
    return not (isinstance(value, list) and None in value)  # Pydantic writes null for them
