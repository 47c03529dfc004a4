"""Servers and channels that take the place of those of `grpc.aio`."""

from libevrpc.grpc.aio_channels import *  # noqa: F403
from libevrpc.grpc.aio_servers import *  # noqa: F403
