"""Servers and channels that take the place of those of `grpc.aio`."""

from libevrpc.grpc.calling.aio_channels import channel, insecure_channel, secure_channel
from libevrpc.grpc.serving.aio_servers import Server, server
from libevrpc.grpc.serving.contexts import AioServicerContext as ServicerContext

__all__ = ["Server", "ServicerContext", "channel", "insecure_channel", "secure_channel", "server"]
