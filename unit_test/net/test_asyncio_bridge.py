"""The bridges to asyncio's loops are kept only while they are in use."""

import asyncio
from contextlib import closing

from libevrpc.net.asyncio_bridge import BRIDGES, bridge_of


def test_a_loop_has_one_bridge_which_leaves_no_entry_behind():
    with closing(asyncio.new_event_loop()) as loop:
        bridge = bridge_of(loop)
        assert bridge_of(loop) is bridge
        del bridge
        assert id(loop) not in BRIDGES
