"""Play one seed in this process: start the servers, call and disturb them, probe them, stop them.

`runs.py` starts this module, and names the seed's folder in the environment.
"""

import asyncio
import gc
import sys

from swarm.callers import Callers
from swarm.counting import count
from swarm.faults import Faults
from swarm.nodes import Node
from swarm.probes import Probe, check_own_holdings
from swarm.server import process_holdings
from swarm.stage import stage


async def play(nodes: list[Node]) -> None:
    """Play the seed on these servers, from their start to their stop."""
    setup = stage().setup
    await asyncio.gather(*(node.start() for node in nodes))
    probes = [Probe(address) for node in nodes for address in node.addresses]
    await asyncio.gather(*(probe.note_holdings() for probe in probes))
    first_holdings = process_holdings()

    callers = Callers()
    await callers.start()
    await Faults(nodes, callers).play()
    await callers.finish()

    # Closing a connection could clear counts that are wrong, so they are read before it too.
    await asyncio.gather(*(probe.check_no_work() for probe in probes))
    await callers.close()
    await asyncio.gather(*(probe.check_no_work() for probe in probes))
    await asyncio.gather(*(probe.close_clients() for probe in probes))
    await asyncio.gather(*(probe.check_holdings() for probe in probes))
    await check_own_holdings(first_holdings)
    if setup.limit:
        await asyncio.gather(*(probe.check_limits() for probe in probes))
    if setup.workers:
        await asyncio.gather(*(probe.check_queue() for probe in probes))
    await asyncio.gather(*(node.stop() for node in nodes))


async def main() -> None:
    """Play the seed, and leave no server behind."""
    if stage().setup.switch_s:
        sys.setswitchinterval(stage().setup.switch_s)
    gc.freeze()  # This keeps the collections of `process_holdings` short.
    nodes = [Node(number) for number in stage().nodes]
    try:
        await (count if stage().setup.counters else play)(nodes)
    finally:
        for node in nodes:
            node.kill_all()


if __name__ == "__main__":
    asyncio.run(main())
