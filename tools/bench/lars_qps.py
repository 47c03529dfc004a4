"""Measure get_host and report as the qps tool of Lars does; thread i uses module (i + 1).1."""

import argparse
import sys
import threading
import time
from contextlib import suppress

from libevrpc import RpcError, UsageError
from libevrpc.cli.arguments import positive_count
from libevrpc.lars import LarsClient
from libevrpc.protocols.lars.codec import AGENT


def ask(client: LarsClient, number: int, totals: list[int], done: threading.Event) -> None:
    """Count the pairs in `totals`.

    The agent counts these reports like real ones, so use modules of your own.
    """
    while not done.is_set():
        try:
            client.report(number + 1, 1, *client.get_host(number + 1, 1), 0)
        except RpcError as error:
            print(f"[{number + 1},1] get error: {error.text}")
            done.wait(1.0)
            continue
        totals[number] += 1


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("threads", type=positive_count)
    parser.add_argument("--agent", default=AGENT, metavar="HOST:PORT")
    parser.add_argument(
        "--seconds", type=positive_count, default=sys.maxsize, help="default: until Ctrl-C"
    )
    given = parser.parse_args()
    try:
        client = LarsClient(given.agent)
    except UsageError as error:
        parser.error(str(error))
    totals, done = [0] * given.threads, threading.Event()
    with client, suppress(KeyboardInterrupt):
        for number in range(given.threads):
            threading.Thread(target=ask, args=(client, number, totals, done), daemon=True).start()
        for second in range(1, given.seconds + 1):
            before = totals.copy()
            time.sleep(1.0)
            for number, total in enumerate(totals):
                rates = f"qps = [{total - before[number]}], average = [{total // second}]"
                print(f"thread:[{number}] --> {rates}", flush=True)
    done.set()
    return 0 if any(totals) else 3


if __name__ == "__main__":
    sys.exit(main())
