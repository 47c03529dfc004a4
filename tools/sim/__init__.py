"""Simulates whole clusters in one thread and virtual time: `python tools/sim`.

The classes that run in production (`Node`, `CenterService`, `MapCache`, `Reporter`, `SlotPlanner`)
meet a network that loses, repeats, delays and cuts, slow and failing disks, and processes that
crash at any step. A seed decides the whole scenario, so it can be played again exactly.

* `scenario`: a scenario and its faults as plain values; `generator` draws one from a seed.
* `world`: time, disks, the network between centers, the trace.
* `centers`, `servers_and_clients`: the processes; `cluster`: all of them, and the operator.
* `checker`: the events that checkers watch; `invariants`: one checker per invariant.
* `keyed_servers`, `key_invariants`: servers that own keys, and what must hold for them.
* `play`: the phases of one scenario; `__main__`: the program, which also makes scenarios smaller.
"""
