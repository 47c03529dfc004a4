"""Forward IP packets between two TUN devices, late and with losses; a child of network.py.

It does the work of the netem queue, which not every kernel has.
"""

import fcntl
import os
import random
import select
import struct
import time
from collections import deque
from contextlib import suppress

from network_child import announce, play

DEVICES = "near", "far"
PACKET_BYTES_MAX = 1500
READS_MAX = 32
"""So many packets are read at a time, so that those which are due do not wait for long."""
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
"""From linux/if_tun.h."""


def open_device(name: str) -> int:
    """Create a device in this process's namespace; it lasts as long as the returned descriptor."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


class Direction:
    """The packets under way from one device to the other."""

    def __init__(self, source: int, sink: int, delay_s: float, bytes_per_s: float) -> None:
        self.source, self._sink = source, sink
        self.packets = deque[tuple[float, bytes]]()
        self._delay_s, self._bytes_per_s, self._free_s = delay_s, bytes_per_s, 0.0

    def read(self, loss: float, chance: random.Random) -> None:
        """Take packets from the source, and drop the share `loss` of them."""
        now_s = time.monotonic()
        self._free_s = max(self._free_s, now_s)
        with suppress(BlockingIOError):
            for _ in range(READS_MAX):
                packet = os.read(self.source, PACKET_BYTES_MAX)
                # Like a router's, the queue of a limited link holds the bytes of one round trip.
                if chance.random() < loss or self._free_s - now_s > 2 * self._delay_s:
                    continue
                if self._bytes_per_s:
                    self._free_s += len(packet) / self._bytes_per_s
                self.packets.append((self._free_s + self._delay_s, packet))

    def write(self) -> None:
        """Deliver the packets that are due."""
        now_s = time.monotonic()
        while self.packets and self.packets[0][0] <= now_s:
            os.write(self._sink, self.packets.popleft()[1])


def forward(delay_s: float, bytes_per_s: float, loss: float, seed: int) -> None:
    """Create `DEVICES`, and forward once the parent has set them up and has sent a line."""
    near, far = map(open_device, DEVICES)
    directions = [Direction(*ends, delay_s, bytes_per_s) for ends in ((near, far), (far, near))]
    chances = [random.Random(f"{seed} {name}") for name in DEVICES]
    announce()
    input()  # a device that is down refuses packets
    while True:
        due_s = min((each.packets[0][0] for each in directions if each.packets), default=None)
        wait_s = None if due_s is None else max(0.0, due_s - time.monotonic())
        readable = select.select([near, far], [], [], wait_s)[0]
        for each, chance in zip(directions, chances, strict=True):
            if each.source in readable:
                each.read(loss, chance)
            each.write()


if __name__ == "__main__":
    play(globals())
