"""The page `/docs`: a server's methods, with a form that calls each.

The page has the descriptions as JSON. docs.js shows them as text, and makes ordinary HTTP calls.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from google.protobuf.descriptor import ServiceDescriptor

from libevrpc.call.contract import MethodContract
from libevrpc.encoding.hints import Hint
from libevrpc.encoding.proto_schema import ProtoSchema, files_of
from libevrpc.encoding.typed.declared import Declared, facts_around, facts_of, limits_of
from libevrpc.encoding.typed.places import records_in
from libevrpc.encoding.typed.records import KEPT_MAX, Record
from libevrpc.protocols.http.frame import Frame
from libevrpc.protocols.http.messages import HttpReply
from libevrpc.protocols.http.report import STYLE
from libevrpc.server.calls.internal import types_of
from libevrpc.server.services.methods import MethodEntry
from libevrpc.server.services.offers import ObjectOffer, Offer

Entries = Mapping[tuple[str, str], MethodEntry]
"""The methods that are served, by the names of service and method."""
_Rows = tuple[tuple[str, str, str], ...]
"""The name, the limits and the description of some parameters or fields."""

_HERE = Path(__file__)
_FRAME = Frame((STYLE, _HERE.with_suffix(".css")), _HERE.with_suffix(".js"))
_TAKES_STREAM = "A browser cannot call this method, because it takes a stream of requests."
_TAKES_BYTES = "This page cannot call this method, because the server lacks its descriptor."


class _Method(NamedTuple):
    """A method as its service describes it; `types` are the definitions that it uses."""

    entry: MethodEntry
    signature: str
    doc: str
    example: Any
    types: list[str]
    refusal: str = ""
    fields: Sequence[_Rows] = ()


def docs_page(
    offers: Iterable[Offer], entries: Entries, menu: Sequence[str], needs_token: bool
) -> HttpReply:
    """Return the page of a server's services."""
    offers = list(offers)
    schema = ProtoSchema(files_of(e.file for e in offers if not isinstance(e, ObjectOffer)))
    types: dict[str | _Rows, int] = {}  # Methods refer to these by index, since they share many.
    services = []
    for offer in offers:
        if isinstance(offer, ObjectOffer):
            name, doc = offer.name, offer.description.doc
            kind = "typed service" if offer.contract else "plain object"
            methods = _object_methods(offer, entries)
        else:
            name, doc, kind = offer.full_name, "", "protobuf service"
            methods = _protobuf_methods(offer, schema, entries)
        shown = [_shown(each, types) for each in methods]
        services.append({"name": name, "kind": kind, "doc": doc, "methods": shown})
    described = {"services": services, "types": list(types), "needsToken": needs_token}
    # Without "<", no text can end the element (HTML Standard, 4.12.1.3).
    data = json.dumps(described, ensure_ascii=False).replace("<", "\\u003c")
    body = (
        "<main><h1>Methods</h1><noscript>This page needs JavaScript.</noscript></main>"
        f'<script type="application/json" id="data">{data}</script>'
    )
    return _FRAME.reply("Methods", "docs", menu, body)


def _object_methods(offer: ObjectOffer, entries: Entries) -> Iterator[_Method]:
    for each in offer.description.methods:
        if (entry := entries.get((offer.name, each.name))) is None:  # It is being added.
            continue
        if entry.shape is None:  # a handler of grpcio
            yield _Method(entry, each.signature, "", None, [], _TAKES_BYTES)
        elif offer.contract:
            types = [offer.description.types[index].definition for index in each.types]
            example, fields = json.loads(each.example), _fields(offer.contract.methods[each.name])
            yield _Method(entry, each.signature, each.doc, example, types, fields=fields)
        else:
            example = dict.fromkeys(name for name in entry.shape.names if name != "*")
            yield _Method(entry, each.signature, "", example, [])


def _fields(method: MethodContract) -> list[_Rows]:
    """Return the rows of a method's parameters, and those of each class that it uses."""
    parameters = _rows((name, hint, facts_around(hint)) for name, hint in method.hints.items())
    return [parameters, *map(_rows_of_class, records_in(*method.written.values()))]


@lru_cache(maxsize=KEPT_MAX)
def _rows_of_class(record: Record) -> _Rows:
    name, fields = record.kind.__name__, record.fields.values()
    return _rows((f"{name}.{each.key}", each.hint, facts_of(record, each)) for each in fields)


def _rows(values: Iterable[tuple[str, Hint, Declared]]) -> _Rows:
    rows = (
        (name, "\n".join(dict.fromkeys(limits_of(hint, facts))), str(facts.get("description", "")))
        for name, hint, facts in values
    )
    return tuple(each for each in rows if any(each[1:]))


def _protobuf_methods(
    service: ServiceDescriptor, schema: ProtoSchema, entries: Entries
) -> Iterator[_Method]:
    for each in service.methods:
        if (entry := entries.get((service.full_name, each.name))) is None:
            continue
        signature = "({}) -> {}".format(*types_of(each))
        _, *types = map("\n".join, schema.blocks(each.full_name))  # The first is the method.
        yield _Method(entry, signature, entry.doc, schema.example(each.input_type.full_name), types)


def _shown(method: _Method, types: dict[str | _Rows, int]) -> dict[str, Any]:
    """Return a method as docs.js reads it, and add its definitions and fields to `types`."""
    entry = method.entry
    return {
        "name": entry.method,
        "signature": method.signature,
        "doc": method.doc,
        # JavaScript would round long integers, so the example travels as text.
        "example": json.dumps(method.example, indent=2, ensure_ascii=False),
        "types": [types.setdefault(each, len(types)) for each in method.types],
        "fields": [types.setdefault(each, len(types)) for each in method.fields if each],
        "streams": any(entry.streams),
        "restricted": entry.callers is not None,
        "refusal": _TAKES_STREAM if entry.streams.requests else method.refusal,
    }
