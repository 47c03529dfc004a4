"""A client's connections to one server, and the calls that wait on them.

A `Channel` (channel.py) connects when a call needs it, and heartbeats.py ends a dead connection. A
caller adds its call to the connection's `PendingCalls` (pending.py), and sends it. At the
connection's limit of calls, it waits in `WaitingCalls` (waiting.py) first. One blocked caller, the
*shared reader*, reads the connection for all the others (shared_reader.py), which sleep until bytes
arrive or their calls end (sleeping.py). A caller on the main thread also wakes twice a second,
because Python runs signal handlers only there, and does not wake that thread if another one
receives the signal. mprpc uses one socket for each call (short_connections.py).
"""
