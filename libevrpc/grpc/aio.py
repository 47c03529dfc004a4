"""Servers and channels that take the place of those of `grpc.aio`."""

from libevrpc.grpc.aio_channels import channel, insecure_channel, secure_channel
from libevrpc.grpc.aio_servers import Server, server
from libevrpc.grpc.server_contexts import AioServicerContext as ServicerContext

__all__ = ["Server", "ServicerContext", "channel", "insecure_channel", "secure_channel", "server"]
