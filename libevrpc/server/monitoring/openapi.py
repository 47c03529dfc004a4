"""The page `/openapi.json`: the methods of typed services that HTTP can call, in OpenAPI 3.1."""

from collections.abc import Iterable
from typing import Any
from urllib.parse import quote

from libevrpc.call.contract import Contract, MethodContract
from libevrpc.call.exceptions.keys import FIELDS_KEY, NAME_KEY
from libevrpc.encoding.typed.client_generators import COMPONENTS, keep_fields_optional
from libevrpc.encoding.typed.definitions import own_doc
from libevrpc.encoding.typed.json_schemas import schemas_of
from libevrpc.errors import StatusCode, errno_of
from libevrpc.protocols.http.call_mapping import status_of_error
from libevrpc.protocols.http.event_stream import EVENTS_MEDIA_TYPE
from libevrpc.protocols.http.messages import HttpReply
from libevrpc.server.services.offers import ObjectOffer, Offer

_ERROR = "libevrpc.Error"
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
                "origin": {"type": "string"},
            },
        }
    },
}
"""See `call_mapping.error_body`."""


def openapi_page(offers: Iterable[Offer], needs_token: bool) -> HttpReply:
    """Return the description of a server's typed services."""
    objects = [each for each in offers if isinstance(each, ObjectOffer)]
    services = {each.name: each.contract for each in objects if each.contract}
    methods = [
        (each.name, each.contract, each.contract.methods[method.name])
        for each in objects
        for method in each.description.methods
        if each.contract and not method.streams_requests
    ]
    inputs = [each.arguments.hint for *_, each in methods]
    outputs = [each.result.hint for *_, each in methods]
    outputs += [
        error.codec.hint for each in services.values() for error in each.errors.by_class.values()
    ]
    schemas, components = schemas_of(inputs, outputs)
    keep_fields_optional(schemas[: len(inputs)], components)
    schema_of = dict(zip(map(id, inputs + outputs), schemas, strict=True))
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

    error = {"$ref": COMPONENTS + _ERROR}
    responses = {
        "200": {"description": "The result.", **body(schema_of[id(method.result.hint)])},
        "default": {"description": "The call has failed.", **body(error)},
    }
    if method.streams.responses:
        # OpenAPI 3.1 has no place for the schema of each event. 3.2 calls it `itemSchema`.
        events = {"schema": {"type": "string"}, "x-data-schema": schema_of[id(method.result.hint)]}
        about = "Server-sent events: one for each response, then one named `status`."
        responses["200"] = {"description": about, "content": {EVENTS_MEDIA_TYPE: events}}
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
