"""What is sent on connections: one folder per protocol, with an engine for each of its ends.

`engine` has their interface, `events` what they report, and `detection` lets them share a port.

A `Binding` (libevrpc/call/binding.py) holds a lock from each step of an engine until the transport
has the bytes, because HPACK and gob depend on their order. Other code checks an engine's
`Features`, never its protocol. Engines may look up methods, because gRPC, HTTP and TinyRPC parse a
request according to the kind of method.

Long messages wait in their engine (prpc/sending.py, http2/sending.py), and the transport gets one
*round* of them whenever it has nearly nothing left. Short frames go to the transport at once, which
is how they pass. The windows of streams grow within budgets (windows.py), and a message that makes
progress restarts its time limits (arrival.py). libevrpc/protocols/README.md has the formats.
"""
