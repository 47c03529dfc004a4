"""Servers and channels that take the place of those of `grpc.aio`."""

from libevrpc.grpc.aio_channels import channel
from libevrpc.grpc.aio_servers import Server, server
from libevrpc.grpc.server_contexts import AioServicerContext as ServicerContext

__all__ = ["Server", "ServicerContext", "channel", "server"]
