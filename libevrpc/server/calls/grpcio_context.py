"""The methods of grpcio's `ServicerContext` on a controller, so that servicers run unchanged."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Awaitable, Generator, Iterable, Mapping
from time import monotonic
from typing import Any, NamedTuple, NoReturn

from libevrpc.errors import RpcError, StatusCode

Pairs = Iterable[tuple[str, str | bytes]] | Mapping[str, str | bytes]


class Metadatum(NamedTuple):
    """One entry of metadata; the value is bytes if the key ends with -bin."""

    key: str
    value: str | bytes


class _Done:
    def __await__(self) -> Generator[None, None, None]:
        yield from ()


def _fields(pairs: Pairs) -> dict[str, str]:
    fields: dict[str, str] = {}
    for key, value in pairs.items() if isinstance(pairs, Mapping) else pairs:
        text = b64encode(value).decode() if isinstance(value, bytes) else value
        fields[key] = f"{fields[key]},{text}" if key in fields else text
    return fields


class GrpcioContext:
    """The base of `ServerController`; codes may be grpcio's, ours or numbers. For any protocol."""

    # The defaults are attributes of the class, since most calls set none of them.
    _call: Any  # a `ServerCall`, which makes its controller
    _details = ""
    _failure: RpcError | None = None
    aborted = code_is_set = False
    response_fields: dict[str, str]

    def abort(self, code: Any, details: str = "", trailing_metadata: Pairs = ()) -> NoReturn:
        """Raise the `RpcError` that fails the call, even if the handler catches it."""
        self._details, self.aborted, self.code_is_set = details, True, True
        self._fail(error := RpcError(code, details))  # first: the metadata may be invalid
        error.details = _fields(trailing_metadata)
        raise error

    def _fail(self, error: RpcError) -> None:
        self._failure, call = error, self._call
        if call.replied_early and call.stream is not None:  # no reply can carry the error
            call.stream.on_handler_error()

    def abort_with_status(self, status: Any) -> NoReturn:
        """Abort with a `grpc.Status`."""
        self.abort(status.code, status.details, status.trailing_metadata or ())

    def set_code(self, code: Any) -> None:
        """Fail the call with `code` unless that is OK, even if the handler raises afterwards."""
        error = RpcError(code, self._details)
        self.code_is_set = True
        if error.code is not StatusCode.OK:
            self._fail(error)
        elif not self.aborted:
            self._failure = None

    def set_details(self, details: str) -> None:
        """Set the text for `set_code`."""
        self._details = details
        if self._failure is not None:
            self.set_code(self._failure.code)

    def invocation_metadata(self) -> tuple[Metadatum, ...]:
        """Return the metadata of the request."""
        found: list[Metadatum] = []
        for key, value in (self._call.request.user_fields or {}).items():
            if key.endswith("-bin"):
                found += [Metadatum(key, b64decode(each)) for each in value.split(",")]
            else:
                found.append(Metadatum(key, value))
        return tuple(found)

    def set_trailing_metadata(self, metadata: Pairs) -> None:
        """Add to `response_fields`."""
        self.response_fields.update(_fields(metadata))

    def send_initial_metadata(self, metadata: Pairs) -> Awaitable[None]:
        """Send metadata before the responses of a stream; else with the reply. May be awaited."""
        fields = _fields(metadata)
        if not self._call.owner.send_headers(self._call.request, fields):
            self.response_fields.update(fields)
        return _Done()

    def time_remaining(self) -> float:
        """Return the seconds until the deadline."""
        return max(0.0, float(self._call.deadline_s) - monotonic())

    def is_active(self) -> bool:
        """Return False once the call is cancelled."""
        return not self._call.cancelled
