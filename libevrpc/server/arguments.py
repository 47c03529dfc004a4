"""The keywords that functions pass on to `RpcServer`. Import this module only for type checkers."""

from collections.abc import Iterable, Sequence
from os import PathLike
from ssl import SSLContext

from libevrpc.call.interception import Interceptor
from libevrpc.gen.arguments import AllServerArguments
from libevrpc.server.hook_owner import Hook, Lifespan
from libevrpc.server.membership.readiness import ReadyCheck


class ServerKeywords(AllServerArguments, total=False):
    """The arguments of `RpcServer`, except `listen` and `interceptors`."""

    config: str | PathLike[str] | None
    ssl_context: SSLContext | None
    ready_check: ReadyCheck | None
    on_start: Hook | None
    on_stop: Hook | None
    lifespan: Lifespan | None


class ProviderKeywords(ServerKeywords, total=False):
    """The arguments of `RpcServer`, except `listen`."""

    interceptors: Iterable[Interceptor]


class ServeKeywords(ServerKeywords, total=False):
    """The arguments of `RpcServer`, except `interceptors`."""

    listen: str | Sequence[str] | None
