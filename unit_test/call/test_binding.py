"""How often a binding looks whether a crowded transport has room again."""

from types import SimpleNamespace
from unittest import mock

import pytest

from libevrpc.call.binding import CROWDED_BYTES, Binding
from libevrpc.net.eventloop import EventLoop
from libevrpc.protocols.events import Writable

pytestmark = pytest.mark.virtual


@pytest.mark.parametrize(("pause_s", "wakeups_max", "delay_s"), [(0.01, 6, 0.004), (10, 200, 0.26)])
def test_the_checks_become_rare_while_the_peer_does_not_read(world, pause_s, wakeups_max, delay_s):
    loop = EventLoop("loop")
    transport = SimpleNamespace(
        loop=loop, closed=False, unsent_bytes=CROWDED_BYTES + 1, stalled_since_s=world.now_s
    )
    engine = mock.Mock(unsent_bytes=0)
    engine.data_to_send.return_value = []
    engine.take_events.return_value = []
    binding = Binding(engine, transport, mock.Mock())
    binding.streams[7] = mock.Mock()
    loop.start()
    try:
        assert not binding.has_room(7)
        assert world.wakeups_within(pause_s)["loop"] <= wakeups_max
        transport.unsent_bytes = 0
        world.advance(delay_s)
        binding.streams[7].on_event.assert_called_once_with(Writable(7))
    finally:
        loop.stop()
