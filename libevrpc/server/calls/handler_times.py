"""Keep the pickles of 0.2.0 readable, which name this module."""

from libevrpc.server.services.handler_times import MethodStatistics

__all__ = ["MethodStatistics"]
