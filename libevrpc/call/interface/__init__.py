"""The interface of typed services as plain data, and what a change of it does to their calls.

A class, a running server and a saved file all yield the same `Service` objects (format.py), which
describing.py makes of a contract. changes.py compares two versions of them. For each method it
follows four `Flow`s (flows.py): requests and results, between old clients and new servers, and
between new clients and old servers.

JSON Schema would not do as this description. It does not show which fields a sender leaves out, or
that Pydantic and msgspec write the same annotation differently.

unions.py finds the member of an untagged union that gets a value. For `libevrpc breaking`,
libevrpc/cli/versions.py gets descriptions from servers, modules and files, and
libevrpc/cli/revisions.py from a copy of a Git revision.
"""
