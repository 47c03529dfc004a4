"""The methods of grpcio's `ServicerContext` on a controller, so that servicers run unchanged."""

from __future__ import annotations

from collections.abc import Awaitable, Generator
from time import monotonic
from typing import Any, NoReturn

from libevrpc.errors import RpcError, StatusCode
from libevrpc.protocols.metadata import Metadatum, Pairs, fields_of, pairs_of


class _Done:
    def __await__(self) -> Generator[None, None, None]:
        yield from ()


class GrpcioContext:
    """The base of `ServerController`; codes may be grpcio's, ours or numbers. For any protocol."""

    # The defaults are attributes of the class, since most calls set none of them.
    _call: Any  # a `ServerCall`, which makes its controller
    _details = ""
    _failure: RpcError | None = None
    aborted = code_is_set = False
    response_fields: dict[str, str]
    compress_type: int

    def abort(self, code: Any, details: str = "", trailing_metadata: Pairs = ()) -> NoReturn:
        """Raise the `RpcError` that fails the call, even if the handler catches it."""
        self._details, self.aborted, self.code_is_set = details, True, True
        self._fail(error := RpcError(code, details))  # first: the metadata may be invalid
        error.details = fields_of(trailing_metadata)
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
        return pairs_of(self._call.request.user_fields or {})

    def set_trailing_metadata(self, metadata: Pairs) -> None:
        """Add to `response_fields`."""
        self.response_fields.update(fields_of(metadata))

    def send_initial_metadata(self, metadata: Pairs) -> Awaitable[None]:
        """Send metadata before the responses of a stream; else with the reply. May be awaited."""
        fields = fields_of(metadata)
        if not self._call.owner.send_headers(self._call.request, fields, self.compress_type):
            self.response_fields.update(fields)
        return _Done()

    def time_remaining(self) -> float:
        """Return the seconds until the deadline."""
        return max(0.0, float(self._call.deadline_s) - monotonic())

    def is_active(self) -> bool:
        """Return False once the call is cancelled."""
        return not self._call.cancelled
