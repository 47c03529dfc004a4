"""Put a slow link between a server and a client: a relay on loopback, or two namespaces."""

from collections.abc import Sequence
from contextlib import ExitStack

from measure.partitions.network import Host
from network_child import Child
from network_tunnel import DEVICES

DEVICE_QUEUE_PACKETS = 10_000
"""With the usual 500, a device would add losses of its own whenever the forwarder is late."""


class RelayLink:
    """A TCP relay on loopback. It ends with `stack`.

    Args:
        bytes_per_s: of each direction; 0: no limit.

    Attributes:
        host: where the server must listen.
        around_server, around_client: the commands to run them with.
        carrier: the process that carries the bytes, once `reach` has been called.
    """

    host = "127.0.0.1"
    around_server: Sequence[str] = ()
    around_client: Sequence[str] = ()
    carrier: Child

    def __init__(self, stack: ExitStack, round_trip_s: float, bytes_per_s: float) -> None:
        self._stack, self._shape = stack, (round_trip_s / 2, bytes_per_s)

    def reach(self, address: str) -> str:
        """Return the address at which a client reaches this server across the link."""
        port = int(address.rpartition(":")[2])
        self.carrier = Child(self._stack, "network_relay.relay", port, *self._shape)
        return self.carrier.address


class PacketLink:
    """Two network namespaces with a link that delays and loses packets; see `RelayLink`.

    Nothing is visible outside, and the namespaces end with this process, also after SIGKILL.

    Args:
        loss: the share of the packets that is dropped, in each direction.

    Raises:
        NetworkError: the namespaces cannot be made.
    """

    def __init__(
        self, stack: ExitStack, round_trip_s: float, bytes_per_s: float, loss: float, seed: int
    ) -> None:
        hosts = []
        for name, address in ("client", "192.0.2.1"), ("server", "192.0.2.2"):
            hosts.append(Host(name, address))
            stack.callback(hosts[-1].close)
            hosts[-1].await_made()
        client, server = hosts
        self.host = server.address
        self.around_server, self.around_client = server.words, client.words
        shape = round_trip_s / 2, bytes_per_s, loss, seed
        self.carrier = Child(stack, "network_tunnel.forward", *shape, around=client.words)
        _ = self.carrier.address  # both devices now exist, in the client's namespace
        client.run(["ip", "link", "set", DEVICES[1], "netns", str(server.pid)])
        for host, device in zip(hosts, DEVICES, strict=True):
            lines = [
                "link set lo up",
                f"address add {host.address}/24 dev {device}",
                f"link set {device} txqueuelen {DEVICE_QUEUE_PACKETS} up",
            ]
            host.run(["ip", "-batch", "-"], "\n".join(lines))
        self.carrier.process.stdin.write(b"\n")
        self.carrier.process.stdin.flush()

    def reach(self, address: str) -> str:
        """Return the address at which a client reaches this server across the link."""
        return address
