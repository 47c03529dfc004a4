"""Feed damaged messages to every protocol of a server: to its decoders, and over sockets.

python tools/fuzz/wires.py [--seconds 300] [--seed N] [--wire NAME ...]

Half of the time, streams go directly to decoders and encoders, thousands a second. The other half,
they go to a server process, with valid calls in every protocol in between. A fault is an unexpected
exception, a wrong reply, a traceback in the server's log, a leaked descriptor, the end of the
server, or a PRPC frame that the `FrameCutter` (in C, unless LIBEVRPC_PURE=1) reads differently from
protobuf. It is printed with its stream, and the exit status is 1. The last line is JSON.

A new protocol needs one function in tools/fuzz/seeds.py.
"""

import argparse
import json
import logging
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from fuzz.live import Live
from fuzz.plain_frames import compare_decoders
from fuzz.readers import LIMITS, Readers
from fuzz.seeds import SEEDS
from fuzz.target import server_of
from libevrpc.protocols.prpc.codec import HEADER, MAGIC

SEED_WORDS = 1 << 32
CHECK_EVERY = 50
"""Bad streams between two rounds of good calls."""
SLOW_S = 2.0
"""No stream of at most 64 KiB may keep a reader busy for this long."""

STREAM_BYTES_MAX = 64 * 1024
_NUMBERS = (0, 1, 3, 4, 127, 128, 255, 1024, 1025, 0x7FFFFFFF, 0x80000000, 0xFFFFFFFF)
_VARINTS = (b"\xff" * 9 + b"\x01", b"\x80" * 12, b"\xfc\x7f\xff\xff\xff", b"\xf8" + b"\xff" * 8)
_TEXTS = (b"\r\n", b"\r\n\r\n", b"\0", b"{", b"[" * 300, b'"', b"9" * 40, b"-1", b"nan", b": ")
_EDITS_MAX = 6


class FaultError(Exception):
    """A fault, with the bytes that caused it."""

    def __init__(self, where: str, pieces: Sequence[bytes], problem: str) -> None:
        sent = b"".join(pieces)
        sizes = [len(piece) for piece in pieces]
        super().__init__(f"{where}: {problem}\npieces of {sizes} bytes:\n{sent.hex()}")


def mutated(rng: Random, seeds: Sequence[bytes]) -> bytes:
    """Return one to four seeds one after the other, edited in up to six places."""
    chosen = rng.choices(seeds, k=rng.choice((1, 1, 1, 2, 3, 4)))
    if chosen[-1].startswith(MAGIC) and rng.randrange(2):
        return b"".join(chosen) + _with_edited_meta(rng, chosen[-1], seeds)
    data = bytearray().join(chosen)
    for _ in range(rng.randrange(_EDITS_MAX + 1)):
        _edit(rng, data, seeds)
    return bytes(data[:STREAM_BYTES_MAX])


def _with_edited_meta(rng: Random, frame: bytes, seeds: Sequence[bytes]) -> bytes:
    """Edit the meta of a PRPC frame and correct its header, so that the meta is still read."""
    _, body_bytes, meta_bytes = HEADER.unpack_from(frame)
    meta = bytearray(frame[HEADER.size : HEADER.size + meta_bytes])
    for _ in range(rng.randrange(1, 3)):
        _edit(rng, meta, seeds)
    header = HEADER.pack(MAGIC, body_bytes - meta_bytes + len(meta), len(meta))
    return header + meta + frame[HEADER.size + meta_bytes :]


def _edit(rng: Random, data: bytearray, seeds: Sequence[bytes]) -> None:
    at = rng.randrange(len(data) + 1)
    match rng.randrange(8):
        case 0 if at < len(data):
            data[at] ^= 1 << rng.randrange(8)
        case 1 if at < len(data):
            data[at] = rng.randrange(256)
        case 2:
            number = rng.choice(_NUMBERS)
            data[at : at + 4] = number.to_bytes(4, rng.choice(("little", "big")))
        case 3:
            data[at:at] = rng.choice(_VARINTS + _TEXTS)
        case 4:
            del data[at : at + rng.randrange(1, 40)]
        case 5:
            other = rng.choice(seeds)
            start = rng.randrange(len(other) + 1)
            data[at:at] = other[start : start + rng.randrange(1, 80)]
        case 6:
            data[at:at] = bytes(data[at : at + rng.randrange(1, 200)]) * rng.randrange(1, 5)
        case _:
            data[at:at] = rng.randbytes(rng.randrange(1, 30))


def cuts(rng: Random, data: bytes) -> list[bytes]:
    """Return `data` in pieces: whole, in a few, or byte by byte at its beginning."""
    match rng.randrange(4):
        case 0:
            return [data]
        case 1:
            head = min(len(data), 40)
            return [data[at : at + 1] for at in range(head)] + [data[head:]]
        case _:
            places = sorted(rng.randrange(len(data) + 1) for _ in range(rng.randrange(1, 5)))
            return [data[a:b] for a, b in zip([0, *places], [*places, len(data)], strict=True)]


def until(seconds: float, count_min: int, step: Callable[[], None]) -> int:
    """Repeat `step` for a duration and at least `count_min` times; return the repetitions."""
    end_s = time.monotonic() + seconds
    count = 0
    while time.monotonic() < end_s or count < count_min:
        step()
        count += 1
    return count


def fuzz_readers(rng: Random, seeds: Sequence[bytes], wires: Sequence[str], seconds: float) -> Any:
    """Feed streams to decoders and encoders, without sockets."""
    readers = Readers(server_of, wires)
    requests = plain_requests = 0

    def step() -> None:
        nonlocal requests, plain_requests
        pieces = cuts(rng, mutated(rng, seeds))
        began_s = time.thread_time()  # others may keep the processor busy
        try:
            requests += readers.run(pieces)
            plain_requests += compare_decoders(pieces, LIMITS)
        except Exception as exc:
            raise FaultError("reader", pieces, traceback.format_exc()) from exc
        if (took_s := time.thread_time() - began_s) > SLOW_S:
            raise FaultError("reader", pieces, f"busy for {took_s:.1f} s")

    streams = until(seconds, 200, step)
    return {
        "reader_streams": streams,
        "reader_requests": requests,
        "plain_requests": plain_requests,
    }


def fuzz_server(rng: Random, seeds: Sequence[bytes], wires: Sequence[str], seconds: float) -> Any:
    """Send streams to a server over sockets."""
    live = Live(wires)
    last: list[list[bytes]] = []

    def step() -> None:
        last.append(cuts(rng, mutated(rng, seeds)))
        live.throw(rng, last[-1])
        if len(last) == CHECK_EVERY:
            live.check()
            last.clear()

    try:
        streams = until(seconds, 30, step)
        live.check()
        return {"server_streams": streams, **live.close()}
    except Exception as exc:
        pieces = [b"".join(each) for each in last] or [b""]
        raise FaultError("server, one of these", pieces, traceback.format_exc()) from exc
    finally:
        live.kill()


def main() -> int:
    parser = argparse.ArgumentParser(description="fuzz the protocols of a server")
    parser.add_argument(
        "--seconds", type=float, default=300.0, help="total duration in seconds (default: 300)"
    )
    parser.add_argument("--seed", type=int, help="random seed (default: a new one, printed)")
    parser.add_argument(
        "--wire",
        action="append",
        choices=list(SEEDS),
        help="test only this protocol; may be given several times",
    )
    given = parser.parse_args()
    logging.disable(logging.WARNING)  # the readers' refusals; the server's log is its own
    seed = given.seed if given.seed is not None else Random().randrange(SEED_WORDS)
    chosen = given.wire or list(SEEDS)
    seeds = [each for name in chosen for each in SEEDS[name]()]
    wires = [name for name in chosen if name != "prpc"]
    print(f"seed {seed}, wires {', '.join(chosen)}, {len(seeds)} streams to begin with", flush=True)
    found: dict[str, Any] = {"seconds": given.seconds, "seed": seed}
    try:
        found |= fuzz_readers(Random(seed), seeds, wires, given.seconds / 2)
        found |= fuzz_server(Random(seed + 1), seeds, wires, given.seconds / 2)
    except FaultError as exc:
        print(exc, file=sys.stderr)
        print(json.dumps({**found, "faults": 1}))
        return 1
    print(json.dumps({**found, "faults": 0}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
