"""Get hosts from an agent and report made-up results; arguments and lines are those of Lars."""

import argparse
import random
import sys
import time
from collections import defaultdict

from libevrpc import RpcError, StatusCode, UsageError
from libevrpc.lars import LarsClient
from libevrpc.protocols.lars.codec import AGENT

PAUSE_S = 0.006
REFUSALS = {
    StatusCode.NOT_FOUND: "not exist",
    StatusCode.RESOURCE_EXHAUSTED: "all hosts were overloaded!!!",
}


def simulate(client: LarsClient, given: argparse.Namespace) -> int:
    """Print each call and the sums; return the exit status.

    The agent counts these reports like real ones, so use a module of your own.
    """
    print(f"err_rate = {given.err_rate}")
    rng = random.Random(given.seed)
    sums: dict[tuple[str, int], list[int]] = defaultdict(lambda: [0, 0])
    for _ in range(given.count):
        time.sleep(PAUSE_S)
        try:
            ip, port = client.get_host(given.modid, given.cmdid)
        except RpcError as error:
            refusal = REFUSALS.get(error.code)
            print(
                f"{given.modid},{given.cmdid} {refusal}" if refusal else f"system err: {error.text}"
            )
            continue
        failed = given.only in (None, f"{ip}:{port}") and rng.randrange(10) < given.err_rate
        client.report(given.modid, given.cmdid, ip, port, int(failed))
        sums[ip, port][failed] += 1
        print(f"host {ip}:{port} called  {'ERROR!!!' if failed else 'SUCCESS.'}")
    shared = len({ip for ip, _ in sums}) < len(sums)
    for (ip, port), (successes, errors) in sorted(sums.items()):
        print(f"ip : {f'{ip}:{port}' if shared else ip}: success: {successes}; error: {errors}")
    if given.only and given.only not in (f"{ip}:{port}" for ip, port in sums):
        raise UsageError(f"--only {given.only}: no call went there")
    return 0 if sums else 1


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("modid", type=int)
    parser.add_argument("cmdid", type=int)
    parser.add_argument(
        "err_rate",
        type=int,
        nargs="?",
        default=2,
        choices=range(11),
        metavar="err_rate",
        help="errors in ten calls (2)",
    )
    parser.add_argument("count", type=int, nargs="?", default=100, help="calls (100)")
    parser.add_argument("--agent", default=AGENT, metavar="HOST:PORT")
    parser.add_argument("--only", metavar="IP:PORT", help="only this host fails")
    parser.add_argument("--seed", type=int)
    given = parser.parse_args()
    try:
        with LarsClient(given.agent) as client:
            return simulate(client, given)
    except UsageError as error:
        parser.error(str(error))
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
