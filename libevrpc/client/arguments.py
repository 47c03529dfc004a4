"""The keywords that functions pass on to `RpcClient`. Import this module only for type checkers."""

from collections.abc import Iterable
from os import PathLike
from ssl import SSLContext

from libevrpc.balancing.base import Balancer
from libevrpc.call.interception import Interceptor
from libevrpc.config.choices import BalancerName
from libevrpc.gen.arguments import AllClientArguments


class ChannelArguments(AllClientArguments, total=False):
    """The arguments of `RpcClient`, except `target` and `interceptors`."""

    balancer: BalancerName | type[Balancer] | None
    config: str | PathLike[str] | None
    ssl_context: SSLContext | None


class ClientKeywords(ChannelArguments, total=False):
    """The arguments of `RpcClient`, except `target`."""

    interceptors: Iterable[Interceptor]
