"""Servers and channels that take the place of grpcio's. Only this package needs grpcio.

The tests in unit_test/grpcio/differential run the same programs on grpcio and on this package.

Both ends use the ordinary call path, through `RpcServer` (serving/) and `RpcClient` (calling/).
installation.py puts them into the module `grpc`, for `install` and `libevrpc run`. private.py has
the private names of grpcio that programs and libraries rely on.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from libevrpc.gil import NO_GRPCIO

try:
    # Under `libevrpc run` this import calls `install`, so it precedes that of any submodule.
    import grpc  # noqa: F401
except ModuleNotFoundError as error:
    if error.name != "grpc":
        raise
    raise ModuleNotFoundError(
        f"libevrpc.grpc needs grpcio: pip install grpcio{NO_GRPCIO}", name="grpc"
    ) from None

if TYPE_CHECKING:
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
    from libevrpc.grpc.installation import install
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
    "install",
    "local_channel_credentials",
    "local_server_credentials",
    "metadata_call_credentials",
    "secure_channel",
    "server",
    "ssl_channel_credentials",
    "ssl_server_certificate_configuration",
    "ssl_server_credentials",
]

_HOMES = (
    "installation",
    "calling.credentials",
    "calling.channels",
    "serving.credentials",
    "serving.contexts",
    "serving.servers",
)
"""The modules that define the public names. `install` comes first, so that it loads no other."""


if not TYPE_CHECKING:  # A type checker that saw this function would accept every name.

    def __getattr__(name: str) -> Any:
        """Import a public name at its first use. Any thread."""
        if name == "aio":
            return import_module(f"{__name__}.aio")
        for home in _HOMES if name in __all__ else ():
            if (value := getattr(import_module(f"{__name__}.{home}"), name, None)) is not None:
                globals()[name] = value
                return value
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    """Return the public names, imported or not."""
    return sorted({*globals(), *__all__})
