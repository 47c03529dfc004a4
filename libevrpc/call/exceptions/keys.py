"""The keys and statuses with which an `RpcError` carries a declared exception."""

from libevrpc.errors import DECLARED_FIELD, StatusCode

NAME_KEY = DECLARED_FIELD
FIELDS_KEY = "error-fields"
"""The keys in `RpcError.details`. The fields are a JSON object in ASCII, as gRPC's trailers are."""
STATE_KEY = "error-state"
"""Has an `ErrorState` where the fields do not suffice."""
MEMBERS_KEY = "error-classes"
"""Names the members of similar unions in the fields: a JSON array of paths and names."""
OLD_MEMBERS_KEY = "error-members"
"""Release 0.5.0 names them here, in a form that is refused."""
BASES_KEY = "error-bases"
"""Describes the exception as each of its declared bases, for a client that lacks its class. It is a
JSON object with the names of the bases, nearest first, and those details in which each differs."""
CODES = (
    StatusCode.FAILED_PRECONDITION,
    StatusCode.INVALID_ARGUMENT,
    StatusCode.NOT_FOUND,
    StatusCode.ALREADY_EXISTS,
    StatusCode.PERMISSION_DENIED,
    StatusCode.ABORTED,
    StatusCode.OUT_OF_RANGE,
)
"""The statuses that no balancer counts against a server, and after which no call is repeated."""
