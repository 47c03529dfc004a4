"""Part of `libevrpc.grpc`."""

__all__: list[str] = []
