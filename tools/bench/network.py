"""Measure long messages and streams on links with delay and loss, beside grpcio and pyzmq.

    make network                                        # all parts, about ten minutes
    make network ARGS="rates --round-trips 20 --loads 1m-down,16m-up --rounds 1"
    make network ARGS="rates beside --namespaces"       # real TCP with 1% loss; needs root
    make network ARGS="arrays tls --peers grpc"         # this peer, beside its rivals

rates     MiB/s of streams and of single long messages, at several round trips
beside    short calls while a long message is under way on the same channel
arrays    processor time and memory of the echo of a NumPy array, beside pyzmq
tls       a fetch over TLS while another thread of the client computes; needs two idle cores
stopped   memory and short calls while many streams are not read

Every server, client and link is a process of its own. The peers take turns, forwards and
backwards. A figure is the median of the rounds, and a ratio the median of the ratios within each
round. Each part prints a Markdown table.

The link is a TCP relay on loopback, which has neither loss nor slow start. With --namespaces it
carries IP packets, so the kernel's congestion control takes part. A Python program forwards these
packets, and limits the fastest rows; the last column of `rates` shows how busy the link was.
"""

import argparse
import os
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.process import ServiceError, keep_compiled
from measure.partitions.network import NetworkError
from network_child import MIB, Child
from network_links import PacketLink, RelayLink

NAMES = {"grpcio": "grpcio", "grpc": "libevrpc, gRPC", "prpc": "libevrpc, PRPC"}
WIRES = "grpc", "prpc"
LOADS = {
    "64k-down": ("64 KiB messages, down", "stream", 64 * 1024, True),
    "64k-up": ("64 KiB messages, up", "stream", 64 * 1024, False),
    "1m-down": ("1 MiB messages, down", "stream", MIB, True),
    "1m-up": ("1 MiB messages, up", "stream", MIB, False),
    "16m-down": ("16 MiB reply", "single", 16 * MIB, True),
    "16m-up": ("16 MiB request", "single", 16 * MIB, False),
}
"""The rows of `rates`: the title, the client's order, the size of a message, and its direction."""
BESIDE_ROUND_TRIP_MS, BESIDE_MBIT_PER_S = 20, 100
ARRAY_BYTES, TLS_BYTES = 16 * MIB, 3 * MIB
STILL_S, FILL_S_MAX = 0.25, 60.0
"""Streams have stalled once they take no message for `STILL_S`."""

Options = argparse.Namespace
Figures = Mapping[str, float]


class Rounds:
    """The figures of peers that have taken turns."""

    def __init__(self, count: int, peers: Iterable[str], turn: Callable[[str], Figures]) -> None:
        order = list(peers)
        self._rounds = [
            {peer: turn(peer) for peer in (reversed(order) if number % 2 else order)}
            for number in range(count)
        ]

    def median(self, peer: str, figure: str) -> float:
        return median(each[peer][figure] for each in self._rounds)

    def ratio(self, peer: str, rival: str, figure: str) -> float:
        return median(each[peer][figure] / each[rival][figure] for each in self._rounds)


def print_head(caption: str, labels: Sequence[str], figures: Sequence[str]) -> None:
    """Begin a table, whose columns of figures are aligned to the right."""
    print(f"\n{caption}\n")
    print_row(*labels, *figures)
    print_row(*["---"] * len(labels), *["---:"] * len(figures))


def print_row(*cells: str | float) -> None:
    """Print a row; numbers get one decimal below 100."""
    texts = (
        each if isinstance(each, str) else f"{each:,.{1 if each < 99.95 else 0}f}" for each in cells
    )
    print("|", " | ".join(texts), "|", flush=True)


# -- across a link -------------------------------------------------------------------------------


@dataclass
class Pair:
    """A client, the address at which it reaches its server, and the process of their link."""

    client: Child
    address: str
    carrier: Child


def start_pairs(
    stack: ExitStack, given: Options, round_trip_ms: float, bytes_per_s: float = 0
) -> dict[str, Pair]:
    """Start a server, a link and a client for grpcio and for each chosen peer."""
    started = []
    for peer in "grpcio", *given.peers:
        shape = stack, round_trip_ms / 1000, bytes_per_s
        link = (
            PacketLink(*shape, given.loss / 100, given.seed)
            if given.namespaces
            else RelayLink(*shape)
        )
        server = Child(stack, "network_grpc.serve", peer, link.host, around=link.around_server)
        client = Child(stack, "network_grpc.call", peer, around=link.around_client)
        started.append((peer, server, link, client))
    return {
        peer: Pair(client, link.reach(server.address), link.carrier)
        for peer, server, link, client in started
    }


def about_link(given: Options) -> str:
    if not given.namespaces:
        return "through a TCP relay"
    control = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    return f"between namespaces, with {given.loss:g}% loss each way and TCP's {control}"


def rate_rounds(given: Options, pairs: Mapping[str, Pair], load: str) -> Rounds:
    """Measure one load on new connections, after a turn that lets their windows grow.

    With loss, the start of a connection can decide its rate for a long time. So between namespaces
    each round has connections of its own.
    """
    load_order = *LOADS[load][1:], given.seconds
    connected = set[str]()

    def turn(peer: str) -> Figures:
        pair = pairs[peer]
        if given.namespaces or peer not in connected:
            connected.add(peer)
            pair.client.ask("connect", pair.address)
            pair.client.ask(*load_order)
        began_s, spent_s = time.monotonic(), pair.carrier.processor_s()
        rate = pair.client.ask(*load_order)
        busy = (pair.carrier.processor_s() - spent_s) / (time.monotonic() - began_s)
        return {"rate": rate / MIB, "busy": busy}

    return Rounds(given.rounds, pairs, turn)


def rates(given: Options) -> None:
    """Measure streams and single long messages."""
    print_head(
        f"MiB/s {about_link(given)}. Down is from server to client. The last column is the"
        " largest share of a core that the link took.",
        ["Round trip", "Load"],
        ["grpcio", *(each for peer in given.peers for each in (NAMES[peer], "x grpcio")), "Link"],
    )
    for round_trip_ms in given.round_trips:
        with ExitStack() as stack:
            pairs = start_pairs(stack, given, round_trip_ms)
            for load in given.loads:
                rounds = rate_rounds(given, pairs, load)
                cells: list[str | float] = [rounds.median("grpcio", "rate")]
                for peer in given.peers:
                    ratio = rounds.ratio(peer, "grpcio", "rate")
                    cells += [rounds.median(peer, "rate"), f"{ratio:.2f}"]
                busy = max(rounds.median(peer, "busy") for peer in pairs)
                print_row(f"{round_trip_ms:g} ms", LOADS[load][0], *cells, f"{busy:.0%}")


def beside(given: Options) -> None:
    """Measure short calls beside a long message."""

    def turn(down: bool, peer: str) -> Figures:
        pairs[peer].client.ask("connect", pairs[peer].address)
        return dict(pairs[peer].client.ask("beside", int(given.long_mib * MIB), down))

    print_head(
        f"Short calls, 20 a second, beside a message of {given.long_mib:g} MiB on the same new"
        f" channel; {BESIDE_MBIT_PER_S} Mbit/s and {BESIDE_ROUND_TRIP_MS} ms {about_link(given)}.",
        ["Long message", "Peer"],
        ["Alone, ms", "Median, ms", "Slowest, ms", "Long call, s"],
    )
    with ExitStack() as stack:
        pairs = start_pairs(stack, given, BESIDE_ROUND_TRIP_MS, BESIDE_MBIT_PER_S * 1e6 / 8)
        for title, down in ("reply", True), ("request", False):
            rounds = Rounds(given.rounds, pairs, partial(turn, down))
            for peer in pairs:
                short = (rounds.median(peer, each) * 1000 for each in ("idle", "median", "slowest"))
                print_row(title, NAMES[peer], *short, rounds.median(peer, "long"))


# -- on loopback ---------------------------------------------------------------------------------


def arrays(given: Options) -> None:
    """Measure the echo of an array."""

    def turn(row: str) -> Figures:
        before = {side: child.processor_s() for side, child in sides[row].items()}
        began_s, calls = time.monotonic(), sides[row]["client"].ask("echo", given.seconds)
        spent = {side: child.processor_s() - before[side] for side, child in sides[row].items()}
        spent |= {"both": sum(spent.values()), "elapsed": time.monotonic() - began_s}
        return {figure: seconds * 1000 / calls for figure, seconds in spent.items()}

    print_head(
        f"The echo of {ARRAY_BYTES // MIB} MiB of float32 on loopback: processor time per call, and"
        " the peak growth of resident memory in multiples of the array. The array that the client"
        " sends is not counted. The one that each side receives is, so 1.0 is the least.",
        ["Peer"],
        [
            *("Client, ms", "Server, ms", "Both, ms", "x pyzmq", "Elapsed, ms"),
            *("Client's memory", "Server's memory"),
        ],
    )
    rows = {"pyzmq": ("pyzmq", True)}  # by their titles: the peer, and whether it borrows
    for wire in given.peers:
        rows |= {f"{NAMES[wire]}, borrowed": (wire, True), NAMES[wire]: (wire, False)}
    with ExitStack() as stack:
        sides = {
            row: {
                "client": Child(stack, "network_arrays.call", peer, ARRAY_BYTES, borrows),
                "server": Child(stack, "network_arrays.serve", peer),
            }
            for row, (peer, borrows) in rows.items()
        }
        for row, each in sides.items():
            each["client"].ask("connect", each["server"].address)
            for child in each.values():
                child.watch_memory()  # before the warm-up, whose memory malloc may keep
            turn(row)
        rounds = Rounds(given.rounds, sides, turn)
        for row, each in sides.items():
            print_row(
                row,
                *(rounds.median(row, figure) for figure in ("client", "server", "both")),
                f"{rounds.ratio(row, 'pyzmq', 'both'):.2f}",
                rounds.median(row, "elapsed"),
                *(child.grown_bytes() / ARRAY_BYTES for child in each.values()),
            )


def tls(given: Options) -> None:
    """Measure a fetch over TLS beside a thread that computes."""
    import trustme

    def turn(computing: bool, peer: str) -> Figures:
        return {"ms": clients[peer].ask("fetch", TLS_BYTES, computing, given.seconds) * 1000}

    print_head(
        f"A fetch of {TLS_BYTES // MIB} MiB over TLS from a grpcio server on loopback.",
        ["Another thread of the client"],
        ["grpcio, ms", f"{NAMES['grpc']}, ms", "x grpcio"],
    )
    issuer = trustme.CA()
    pem = issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.bytes().decode()
    with ExitStack() as stack:
        pem_file = Path(stack.enter_context(TemporaryDirectory()), "server.pem")
        pem_file.write_text(pem)
        server = Child(stack, "network_grpc.serve", "grpcio", "127.0.0.1", str(pem_file))
        clients = {peer: Child(stack, "network_grpc.call", peer) for peer in ("grpcio", "grpc")}
        for peer, client in clients.items():
            client.ask("pin")
            client.ask("connect", server.address, issuer.cert_pem.bytes().decode())
            turn(False, peer)
        for title, computing in ("none", False), ("computes in Python", True):
            rounds = Rounds(given.rounds, clients, partial(turn, computing))
            ratio = rounds.ratio("grpc", "grpcio", "ms")
            print_row(title, *(rounds.median(peer, "ms") for peer in clients), f"{ratio:.2f}")


def await_stall(client: Child, other: Child) -> None:
    """Wait until the streams of `client` take no more messages; `other` asks the server."""
    until_s, before = time.monotonic() + FILL_S_MAX, None
    while True:
        counts = client.ask("made"), *other.ask("server_counts")
        if any(counts) and counts == before:
            return
        if time.monotonic() > until_s:
            raise ServiceError(f"the streams have not begun and stalled within {FILL_S_MAX:g} s")
        before = counts
        time.sleep(STILL_S)


def stopped_turn(given: Options, down: bool, wire: str) -> Figures:
    """Stall streams in new processes, since used ones have spare memory."""
    with ExitStack() as stack:
        server = Child(stack, "network_stopped.serve")
        clients = {name: Child(stack, "network_stopped.call", wire) for name in ("same", "other")}
        same, other = clients.values()
        for each in same, other:
            each.ask("connect", server.address)
        for each in server, same:
            each.watch_memory()

        def fill() -> None:
            same.ask("open_streams", given.streams, down)
            await_stall(same, other)

        figures = dict.fromkeys(("same slowest", "other slowest", "failed"), 0.0)
        for phase in fill, partial(time.sleep, given.seconds):
            for each in same, other:
                each.ask("start_timing")
            phase()
            for name, each in clients.items():
                took, errors = each.ask("stop_timing")
                figures[f"{name} median"] = median(took) * 1000  # that of the last phase stays
                figures[f"{name} slowest"] = max(figures[f"{name} slowest"], max(took) * 1000)
                figures["failed"] += len(errors)
                if errors:
                    print(f"{wire}, {name} client: {errors[0]}", file=sys.stderr)
        return figures | {
            "server": server.grown_bytes() / MIB,
            "client": same.grown_bytes() / MIB,
            "open": other.ask("server_counts")[0],
        }


def stopped(given: Options) -> None:
    """Measure many streams that are not read."""
    columns = {
        "server": "Server, MiB",
        "client": "Client, MiB",
        "same median": "Same client: median, ms",
        "same slowest": "slowest, ms",
        "other median": "Other client: median, ms",
        "other slowest": "slowest, ms",
    }
    print_head(
        f"{given.streams:,} unread streams of 64 KiB messages from one client: peak growth of"
        " resident memory, and short calls. Their median is taken once the streams have stalled;"
        " the slowest includes the time before. Open streams are the handlers that run at the end.",
        ["Streams", "Peer"],
        [*columns.values(), "Failed short calls", "Open streams"],
    )
    for title, down in ("responses", True), ("requests", False):
        rounds = Rounds(given.rounds, given.peers, partial(stopped_turn, given, down))
        for peer in given.peers:
            counts = (f"{rounds.median(peer, each):,.0f}" for each in ("failed", "open"))
            print_row(title, NAMES[peer], *(rounds.median(peer, each) for each in columns), *counts)


# -- the command line ----------------------------------------------------------------------------

PARTS = {each.__name__: each for each in (rates, beside, arrays, tls, stopped)}
ACROSS_A_LINK = "rates", "beside"


def numbers(text: str) -> list[float]:
    return [float(each) for each in text.split(",")]


def parse_options() -> Options:
    """Return the options; exit if they are wrong."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, words = parser.add_argument, partial(str.split, sep=",")
    add("parts", nargs="*", metavar="part", help="default: all that the link allows")
    add("--rounds", type=int, default=3, help="turns of each peer (3)")
    add("--seconds", type=float, default=1.0, help="length of a turn, except in beside (1)")
    add("--peers", type=words, default=WIRES, help="libevrpc's protocols (grpc,prpc)")
    add("--round-trips", type=numbers, default="2,20,80", help="of rates, in ms (2,20,80)")
    add("--loads", type=words, default=list(LOADS), help=f"of rates ({','.join(LOADS)})")
    add("--long-mib", type=float, default=50, help="the long message of beside (50)")
    add("--streams", type=int, default=1000, help="of stopped (1000)")
    add("--namespaces", action="store_true", help="real TCP for rates and beside; needs root")
    add("--loss", type=float, help="percent of the packets, with --namespaces (1)")
    add("--seed", type=int, default=1, help="chooses the lost packets (1)")
    given = parser.parse_intermixed_args()
    parts = ACROSS_A_LINK if given.namespaces else tuple(PARTS)
    given.parts = given.parts or parts
    for chosen, known in (given.parts, parts), (given.peers, WIRES), (given.loads, tuple(LOADS)):
        if unknown := set(chosen) - set(known):
            parser.error(f"{', '.join(sorted(unknown))}: choose from {', '.join(known)}")
    if given.rounds < 1 or min(given.round_trips) < 0:
        parser.error("--rounds must be at least 1, and --round-trips at least 0")
    if given.loss is None:
        given.loss = 1.0
    elif not (given.namespaces and 0 <= given.loss < 100):
        parser.error("--loss needs --namespaces, and a percentage below 100")
    if given.namespaces and os.geteuid():
        parser.error("--namespaces needs root")
    return given


def main() -> None:
    """Measure the chosen parts."""
    given = parse_options()
    with TemporaryDirectory() as folder:
        keep_compiled(Path(folder))
        try:
            for part in given.parts:
                PARTS[part](given)
        except (ServiceError, NetworkError) as error:
            raise SystemExit(str(error)) from None


if __name__ == "__main__":
    main()
