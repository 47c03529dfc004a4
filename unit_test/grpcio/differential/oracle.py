"""Runs a program on grpcio and on libevrpc, and requires that it observes the same.

A program gets the library, and returns what it has seen. Whichever end it tests, grpcio is at the
other one. The texts of errors that a library makes itself are not compared.
"""

import asyncio
import contextlib
import json

import grpc

import libevrpc.grpc
from unit_test.support.grpcio_servers import Site, fixed
from unit_test.support.rpc import WAIT_S

OWN_CONNECTIONS = ("grpc.use_local_subchannel_pool", 1)
"""Otherwise grpcio's channels share connections, and what they know of a server."""


def same(program, *arguments, **keywords):
    """Return what the program observes on both libraries."""
    theirs = program(grpc, *arguments, **keywords)
    ours = program(libevrpc.grpc, *arguments, **keywords)
    if isinstance(theirs, dict):  # one observation for each case
        differing = [key for key in theirs if theirs[key] != ours[key]]
        lines = (f"{key}:\n  grpcio   {theirs[key]}\n  libevrpc {ours[key]}" for key in differing)
        assert not differing, "\n".join(lines)
    assert ours == theirs, f"grpcio: {theirs}; libevrpc: {ours}"
    return theirs


@contextlib.contextmanager
def serving(library, aio=False, arguments=None, **handlers):
    """Serve the methods of `t.T`; yield the `Site`, which has a channel of grpcio."""
    with contextlib.ExitStack() as stack:
        site = Site(library, stack)
        site.serve(fixed(**handlers), aio=aio, **arguments or {})
        yield site


def connect(library, target, options=(), **config):
    """Return a channel with these options, and with the keywords as its service config."""
    options = [*options, OWN_CONNECTIONS]
    if config:
        options.append(("grpc.service_config", json.dumps(config)))
    return library.insecure_channel(target, options)


def outcome(channel, request=b"", method="/t.T/M", **options):
    """Make a unary call; return its response, or the name of its status or of its exception."""
    try:
        return channel.unary_unary(method)(request, **{"timeout": WAIT_S, **options})
    except grpc.RpcError as error:
        return error.code().name
    except (ValueError, TypeError) as error:
        return type(error).__name__


def pairs(metadata):
    """Return the metadata of the program, whose order is defined only within each key."""
    own = (tuple(each) for each in metadata or ())
    return sorted((each for each in own if each[0] != "user-agent"), key=lambda each: each[0])


def run(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, 4 * WAIT_S))
