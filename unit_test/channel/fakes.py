"""Small stand-ins for what surrounds the classes of a channel."""

import time
from math import inf

from libevrpc.channel.pending import ClientCall
from libevrpc.net.timers import TimerHeap
from libevrpc.protocols.engine import ClientEngine, Features
from libevrpc.protocols.events import MessageLimits


class ManualLoop:
    """A loop without descriptors, whose jobs and timers run only within `advance`."""

    def __init__(self):
        self.now_s = 0.0
        self.closed = False
        self.jobs = []
        self.timers = TimerHeap()
        self.call_at = self.timers.arm
        self.cancel = self.timers.cancel

    def on_loop(self):
        return True

    def post(self, job):
        if not self.closed:
            self.jobs.append(job)
        return not self.closed

    def advance(self, span_s=0.0):
        until_s = self.now_s + span_s
        for _ in range(10_000):
            while self.jobs:
                self.jobs.pop(0)()
            due_s = self.timers.next_deadline_s()
            if due_s is None or due_s > until_s:
                self.now_s = until_s
                return
            self.now_s = max(self.now_s, due_s)
            for callback in self.timers.pop_due(self.now_s):
                callback()
        raise AssertionError("the loop spins")


class ScriptedEngine(ClientEngine):
    """Sends requests as they are and a ping as "?". A read yields the events in `script`."""

    features = Features(pings=True, heartbeats=True)
    expiry_prefix = "rpc: "
    silence_hint = " (wrong protocol?)"
    takes_frames = False
    unread_replies = 0

    def __init__(self):
        super().__init__(MessageLimits())
        self.script = []
        self.requests = []
        self.cancelled = []
        self.recalled = []
        self.settled = []
        self.unconfirmed = 0

    def receive(self, data):
        self.events += self.script
        self.script = []

    def request(self, call, prepared):
        self.requests.append(prepared)
        return prepared

    def ping(self, call):
        return b"?"

    def cancel(self, correlation_id, expired):
        self.cancelled.append((correlation_id, expired))

    def recall(self, correlation_ids):
        self.recalled.append(correlation_ids)

    def unconfirmed_bytes(self, stream_id=None):
        return self.unconfirmed

    def settle(self, stream_id, failure):
        self.settled.append((stream_id, failure))


def new_future(connection, timeout_s=inf, **fields):
    """Return a call that no thread waits for."""
    return ClientCall(connection.next_id(), time.monotonic() + timeout_s, lambda _: None, **fields)


def failed(call):
    """Return the error number of a failed call, and whether its request may have been sent."""
    assert call.done
    return call.failure.errno, call.failure.sent
