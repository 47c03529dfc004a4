"""The methods of grpcio's `ServicerContext` on a controller, so that servicers run unchanged."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Generator
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn

from libevrpc.call.scope import detached
from libevrpc.clock import monotonic_s
from libevrpc.encoding.compress import compress_type_of
from libevrpc.errors import RpcError, StatusCode, UsageError
from libevrpc.observe.failures import get_logger, log_failure
from libevrpc.protocols.metadata import Metadatum, Pairs, fields_of, pairs_of

log = get_logger(__name__)

_IDENTITY_KEYS = "x509_subject_alternative_name", "x509_common_name"
"""The first of these properties that a peer has is its identity (gRPC's ssl_utils.cc)."""


class _Done:
    def __await__(self) -> Generator[None, None, None]:
        yield from ()


class GrpcioContext:
    """The base of `ServerController`; codes may be grpcio's, ours or numbers. For any protocol."""

    # The defaults are attributes of the class, since most calls set none of them.
    _call: Any  # a `ServerCall`, which makes its controller
    _code: Any = None
    _details = ""
    _failure: RpcError | None = None
    aborted = code_is_set = _next_uncompressed = False
    response_fields: dict[str, str]
    compress_type: int

    # -- the status ---------------------------------------------------------------------

    def abort(self, code: Any, details: str = "", trailing_metadata: Pairs = ()) -> NoReturn:
        """Raise the `RpcError` that fails the call, even if the handler catches it."""
        self._code, self._details, self.aborted, self.code_is_set = code, details, True, True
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
        self._code, self.code_is_set = code, True
        if error.code is not StatusCode.OK:
            self._fail(error)
        elif not self.aborted:
            self._failure = None

    def set_details(self, details: str) -> None:
        """Set the text for `set_code`."""
        self._details = details
        if self._failure is not None:
            self.code_is_set = True
            self._fail(RpcError(self._failure.code, details))

    def code(self) -> Any:
        """Return the code as it was given to `set_code` or `abort`, or None."""
        return self._code

    def details(self) -> str:
        """Return the text of `set_details` or `abort`."""
        return self._details

    # -- metadata and messages ----------------------------------------------------------

    def invocation_metadata(self) -> tuple[Metadatum, ...]:
        """Return the metadata of the request."""
        return pairs_of(self._call.request.user_fields or {})

    def set_trailing_metadata(self, metadata: Pairs) -> None:
        """Add pairs to `response_fields`, the metadata that is sent with the reply or the error."""
        self.response_fields.update(fields_of(metadata))

    def trailing_metadata(self) -> tuple[Metadatum, ...]:
        """Return `response_fields` as pairs."""
        return pairs_of(self.response_fields)

    def send_initial_metadata(self, metadata: Pairs) -> Awaitable[None]:
        """Send metadata before the responses of a stream, or with the reply of a unary call.

        Awaiting the result is optional.
        """
        fields = fields_of(metadata)
        engine = self._call.request.engine
        if engine is not None and (error := engine.metadata_error(fields)):
            self._call.log_unsendable(error)
            self._fail(error)  # the engine ends the call with it, but interceptors must see it too
        if not self._call.owner.send_headers(self._call.request, fields, self.compress_type):
            self.response_fields.update(fields)
        return _Done()

    def set_compression(self, compression: int) -> None:
        """Compress the responses by a `grpc.Compression`; call it before the first is sent."""
        call, compress_type = self._call, compress_type_of(compression)
        if call.stream is not None and call.stream.streams[1]:
            self.compress_type = call.stream.compress_type = compress_type
        elif not self._next_uncompressed:
            self.compress_type = compress_type

    def disable_next_message_compression(self) -> None:
        """Send the next response uncompressed."""
        if (stream := self._call.stream) is not None and stream.streams[1]:
            stream.next_uncompressed = True
        else:
            self.compress_type, self._next_uncompressed = 0, True

    async def read(self) -> Any:
        """Return the next request of a stream.

        At the end of the stream, return `grpc.aio.EOF` if the program uses grpcio, or else None.
        """
        call = self._call
        streams = call.stream is not None and call.stream.streams[0]
        if streams and (data := await call.stream.receive_async()) is not None:
            return call.decode_message(data)
        return getattr(sys.modules.get("grpc.aio"), "EOF", None)

    async def write(self, message: Any) -> None:
        """Send a response of a stream, instead of yielding it."""
        call = self._call
        if call.stream is None or not call.stream.streams[1]:
            raise UsageError("write() is for methods with a stream of responses: return this one")
        await call.stream.send_async(call.encode_message(message))

    # -- the caller ---------------------------------------------------------------------

    def auth_context(self) -> dict[str, list[bytes]]:
        """Return the TLS properties of the connection, under the keys that gRPC uses."""
        return dict(self._call.owner.auth_properties())

    def peer_identity_key(self) -> str | None:
        """Return the key of `peer_identities` in `auth_context`, or None without a certificate."""
        return next(filter(self.auth_context().__contains__, _IDENTITY_KEYS), None)

    def peer_identities(self) -> list[bytes] | None:
        """Return the names in the caller's certificate, or None without one."""
        return self.auth_context().get(self.peer_identity_key() or "")

    # -- the end ------------------------------------------------------------------------

    def time_remaining(self) -> float:
        """Return the seconds until the deadline."""
        return max(0.0, float(self._call.deadline_s) - monotonic_s())

    def is_active(self) -> bool:
        """Return False once the call is cancelled."""
        return not self._call.cancelled

    def done(self) -> bool:
        """Return True once the call has ended in any way."""
        return bool(self._call.ended)

    def cancel(self) -> None:
        """End the call now; its caller gets CANCELLED."""
        self._call.owner.cancel_call(self._call)

    def add_callback(self, callback: Callable[[], object]) -> bool:
        """Run `callback` after the call has ended in any way; return False if it has already.

        The callbacks of a server run one after the other, on the thread `libevrpc-callbacks`.
        """
        call = self._call
        return bool(call.add_end_hook(partial(call.owner.run_callback, isolated(callback))))

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        """Call `callback` with this controller once the call has ended, even if it already has.

        The callback runs on the current asyncio loop, or as in `add_callback` if there is none.
        """
        from libevrpc.net.asyncio_bridge import running_loop  # loads asyncio

        try:
            post = running_loop().post
        except RuntimeError:
            post = self._call.owner.run_callback
        hook = partial(post, isolated(partial(callback, self)))
        if not self._call.add_end_hook(hook):
            hook()


def isolated(hook: Callable[[], object]) -> Callable[[], None]:
    """Return a function that runs a handler's hook in a copy of the present context."""
    return partial(copy_context().run, _run_hook, hook)


def _run_hook(hook: Callable[[], object]) -> None:
    try:
        with detached():
            hook()
    except BaseException:  # noqa: BLE001 - sys.exit() must not end the loop
        log_failure(log, "hook of a call failed hook=%r", hook)
