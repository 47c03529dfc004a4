"""A closing client waits while its bytes move, and gives up a server that takes none."""

from types import SimpleNamespace

import pytest

from libevrpc.channel import closing
from unit_test.channel.fakes import ScriptedEngine

pytestmark = pytest.mark.virtual
WITHIN_S = 0.03  # each wait may be one poll late


class Sending:
    """A transport with 10 bytes to deliver, of which 4 have not reached the kernel."""

    peer = "peer:1"
    bytes_out = 6
    unsent_bytes = 4
    closed = False
    arrived = 0

    def accepted_bytes(self):
        return self.bytes_out + self.unsent_bytes

    def acknowledged_bytes(self):
        return self.arrived


@pytest.fixture
def binding():
    return SimpleNamespace(
        transport=Sending(), engine=ScriptedEngine(), act=lambda step, *given: step(*given)
    )


def test_a_wait_without_time_only_checks_once(world):
    with world.takes(0, within_s=0):
        assert closing.wait_for(lambda: True, 0)
        assert not closing.wait_for(lambda: False, 0)


def test_a_loop_never_waits(world, loop, caplog):
    loop.post(lambda: closing.wait_while_sending(lambda: 1, lambda: [Sending()], 9))
    world.settle()
    assert "may be lost at close peer=peer:1" in caplog.text


@pytest.mark.parametrize(("given", "span_s"), [((), 5), ((-9,), 5), ((3.5,), 1.5), ((60,), 1)])
def test_stalls_of_several_servers_do_not_add_up(world, binding, given, span_s):
    binding.transport.arrived = 9
    with world.takes(span_s, WITHIN_S):
        assert not closing.deliver(binding, *given)
    [(stream_id, reason)] = binding.engine.settled
    assert stream_id is None
    assert "has not confirmed" in reason


def test_progress_renews_the_whole_wait(world, binding, after):
    after(0.1, setattr, binding.transport, "arrived", 9)
    after(1.3, setattr, binding.transport, "arrived", 10)
    with world.takes(1.3, WITHIN_S):
        assert closing.deliver(binding, 60)
    assert binding.engine.settled == []


def test_bytes_that_are_sent_later_are_not_waited_for(world, binding, after):
    after(0.1, setattr, binding.transport, "bytes_out", 99)
    after(0.2, setattr, binding.transport, "arrived", 11)
    with world.takes(0.2, WITHIN_S):
        assert closing.deliver(binding)


def test_the_bytes_of_streams_must_also_be_confirmed(world, binding, after):
    binding.transport.arrived = 10
    binding.engine.unconfirmed = 1
    after(0.1, setattr, binding.engine, "unconfirmed", 0)
    with world.takes(0.1, WITHIN_S):
        assert closing.deliver(binding)


def test_the_end_of_the_connection_ends_the_delivery(world, binding, after):
    after(0.1, setattr, binding.transport, "closed", True)
    with world.takes(0.1, WITHIN_S):
        assert not closing.deliver(binding)


@pytest.mark.parametrize(
    ("progress", "span_s"), [("none", 0.2), ("byte", 1.2), ("call", 1.2), ("new socket", 1.2)]
)
def test_any_progress_of_one_way_calls_adds_a_second(world, after, caplog, progress, span_s):
    calls = [1, 2]
    transports = [Sending(), Sending(), None]
    later = Sending()
    later.arrived = 1
    actions = {
        "none": lambda: transports.append(Sending()),
        "byte": lambda: setattr(transports[0], "arrived", 1),
        "call": calls.pop,
        "new socket": lambda: transports.append(later),
    }
    after(0.1, actions[progress])
    with world.takes(span_s, WITHIN_S):
        closing.wait_while_sending(lambda: len(calls), lambda: transports, 0.2)
    assert len(caplog.messages) == 1  # for the server, not for each of its sockets
