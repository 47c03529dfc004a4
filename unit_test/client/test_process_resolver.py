"""What a client that spreads its calls remembers of servers that restart, leave and return."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.client import processes
from libevrpc.gen.internal_pb2 import ProcessesResponse
from libevrpc.net.addresses import Endpoint
from libevrpc.protocols.events import Reply
from unit_test.client.fakes import ManualLoop
from unit_test.support.clock import FakeClock

SHARED, FIRST, SECOND, OTHER = (Endpoint("127.0.0.1", port) for port in (1, 2, 3, 4))
"""Nothing dials these addresses."""


class Site:
    """A `ProcessResolver` whose questions get the answers in `answers`."""

    def __init__(self, clock):
        self.loop = ManualLoop(clock)
        self.answers = {OTHER: ProcessesResponse()}
        self.asked = []
        self.listed = None
        inner = SimpleNamespace(start=self._keep_listener, refresh=lambda: None)
        self.resolver = processes.ProcessResolver(inner, self.loop, self._open_channel, 1.0)
        self.resolver.start(lambda made: setattr(self, "listed", made.endpoints))

    def _keep_listener(self, on_update):
        self._on_update = on_update

    def _open_channel(self, endpoint):
        def start(call, frame):
            self.asked.append(endpoint)
            call.reply = Reply(1, 0, "", self.answers[endpoint].SerializeToString())
            self.loop.post(lambda: call.on_done(call))

        connection = SimpleNamespace(next_id=lambda: 1, start=start)
        return Mock(connection=lambda: connection)

    def start_server(self, server_id):
        both = [{"number": number, "port_offset": number} for number in (1, 2)]
        self.answers[SHARED] = ProcessesResponse(server_id=server_id, processes=both)
        self.answers[FIRST] = ProcessesResponse(server_id=server_id, number=1)
        self.answers[SECOND] = ProcessesResponse(server_id=server_id, number=2)

    def list(self, *servers):
        self._on_update(EndpointSet(servers))
        self.loop.run()

    def survey(self):
        """Return the addresses that a further survey asks."""
        self.asked.clear()
        self.resolver.refresh()
        self.loop.run()
        return set(self.asked)


@pytest.fixture
def site(monkeypatch):
    clock = FakeClock()
    monkeypatch.setattr(processes, "monotonic_s", clock)
    made = Site(clock)
    made.start_server(7)
    made.list(SHARED)
    assert made.listed == (FIRST, SECOND)
    return made


def test_processes_are_confirmed_again_only_when_the_id_of_their_server_changes(site):
    assert site.survey() == {SHARED}
    site.start_server(8)
    site.answers[SECOND] = ProcessesResponse(server_id=99, number=2)  # another server has the port
    assert site.survey() == {SHARED, FIRST, SECOND}
    assert site.listed == (FIRST,)


def test_a_server_that_has_left_the_list_is_new_when_it_returns(site):
    site.list(OTHER)
    assert site.listed == (OTHER,)
    site.answers[SECOND] = ProcessesResponse(server_id=99, number=2)
    site.list(SHARED)
    assert site.listed == (FIRST,)
