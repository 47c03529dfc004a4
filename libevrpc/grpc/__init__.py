"""Servers and channels that take the place of grpcio's. Only this package needs grpcio."""

from libevrpc.grpc import aio as aio
from libevrpc.grpc.channels import *  # noqa: F403
from libevrpc.grpc.servers import *  # noqa: F403
