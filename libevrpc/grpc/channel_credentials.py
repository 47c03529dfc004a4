"""Keep the pickles of 0.2.0 readable, which name this module."""

from libevrpc.grpc.calling.credentials import CallCredentials, ChannelCredentials

__all__ = ["CallCredentials", "ChannelCredentials"]
