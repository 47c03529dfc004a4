"""The client: targets, stubs, futures, retries and the choice of a server.

ARCHITECTURE.md follows a call through these files. A client has one shortcut: the C extension makes
the first attempt of a call without a stream, unless the call `needs_attempts`.
`CallOptions.choose_path` (options.py) computes that flag, and unit_test/client/test_shortcut.py
fails for an option that it has not classified.

The router (router.py) also learns from outcomes: which errors count against a server
(libevrpc/balancing/faults.py), which servers lack a service or method (not_served.py), and which
process of a server is idle (processes.py). under_test.py gives a client without a target to a test.
A one-way call is driven like a future, and outbox.py bounds those that have not ended.

Threads have the prefix `libevrpc-`, and start only when they are needed. The main ones are:

    client          drives futures, idle connections and heartbeats for the whole process
    dial-ADDRESS    connects with a name, a proxy or a handshake
    resolve-HOST    resolves a name
    requests        sends the request iterator of a stream
    inflate         decodes large compressed replies for futures
    drop            closes a garbage-collected client or stream
"""
