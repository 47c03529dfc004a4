"""The fixture `wire`: a real connection in virtual time, whose engine the test scripts."""

import socket
import threading
from dataclasses import replace

import pytest

from libevrpc.channel.connection import Connection
from libevrpc.net.addresses import Endpoint
from unit_test.channel.fakes import ScriptedEngine, new_future
from unit_test.support.channel import LIMITS


class Wire:
    """A connection over a socket pair, whose `far` end stands for the server."""

    def __init__(self, world, loop, options):
        self.world = world
        self.engine = ScriptedEngine()
        self.downs = []
        self.losses = []
        options = replace(LIMITS, calls_max=9, on_stream_lost=self.losses.append, **options)
        self.connection = Connection(
            Endpoint("peer", 1), loop, options, self.downs.append, lambda *_: self.engine
        )
        self.near, self.far = socket.socketpair()
        self.near.setblocking(False)
        self.far.setblocking(False)

    def connect(self, **features):
        self.engine.features = replace(self.engine.features, **features)
        self.connection.connected(self.near)
        self.world.settle()

    def start(self, frame=b"x", **fields):
        call = new_future(self.connection, **fields)
        self.connection.start(call, frame)
        return call

    def oneway(self, **fields):
        return self.start(oneway=True, **fields)

    def arrive(self, *events):
        self.engine.script += events
        self.far.send(b".")
        self.world.settle()

    def received(self):
        """Read what has reached the server; return None if nothing has, and b"" at the end."""
        self.world.settle()
        try:
            return self.far.recv(1000)
        except BlockingIOError:
            return None


@pytest.fixture
def wire(world, loop, request):
    made = Wire(world, loop, getattr(request, "param", {}))
    with made.near, made.far:
        yield made
        made.connection.close("end of test")
        world.settle()


@pytest.fixture
def after(world):
    """Give a function that runs an action on another thread after a delay."""
    timers = []

    def plan(delay_s, action, *arguments):
        timers.append(threading.Timer(delay_s, action, arguments))
        timers[-1].start()

    yield plan
    for timer in timers:
        timer.cancel()
        timer.join()
