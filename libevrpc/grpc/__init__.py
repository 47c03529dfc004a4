"""Servers and channels that take the place of grpcio's. Only this package needs grpcio."""

from importlib.util import find_spec

if find_spec("grpc") is None:
    raise ModuleNotFoundError("libevrpc.grpc needs grpcio: pip install grpcio", name="grpc")

from libevrpc.grpc import aio
from libevrpc.grpc.calling.channels import channel, insecure_channel, secure_channel
from libevrpc.grpc.calling.credentials import (
    CallCredentials,
    ChannelCredentials,
    access_token_call_credentials,
    composite_call_credentials,
    composite_channel_credentials,
    local_channel_credentials,
    metadata_call_credentials,
    ssl_channel_credentials,
)
from libevrpc.grpc.serving.contexts import ServicerContext
from libevrpc.grpc.serving.credentials import (
    ServerCertificateConfiguration,
    ServerCredentials,
    dynamic_ssl_server_credentials,
    insecure_server_credentials,
    local_server_credentials,
    ssl_server_certificate_configuration,
    ssl_server_credentials,
)
from libevrpc.grpc.serving.servers import Server, server

__all__ = [
    "CallCredentials",
    "ChannelCredentials",
    "Server",
    "ServerCertificateConfiguration",
    "ServerCredentials",
    "ServicerContext",
    "access_token_call_credentials",
    "aio",
    "channel",
    "composite_call_credentials",
    "composite_channel_credentials",
    "dynamic_ssl_server_credentials",
    "insecure_channel",
    "insecure_server_credentials",
    "local_channel_credentials",
    "local_server_credentials",
    "metadata_call_credentials",
    "secure_channel",
    "server",
    "ssl_channel_credentials",
    "ssl_server_certificate_configuration",
    "ssl_server_credentials",
]
