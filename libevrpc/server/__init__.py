"""The server: serves typed services, protobuf services and plain objects.

ARCHITECTURE.md follows a call through connection/, calls/ and executors/. `RpcServer` (server.py)
has only the public methods. `ServerParts` (parts.py) makes and connects the objects that work:

- `ServerState` (state.py) shows the other parts whether the server has started or is stopping.
- `ServerThreads` (threads.py) starts, drains and ends the threads of one process.
- `ServiceTable` (service_table.py) adds and removes services.
- `Lifecycle` (lifecycle.py) orders the steps of the start and the stop.
- `Membership` (membership/) announces services, readiness and steering to registries and children.
- `Hooks` (hooks.py) orders the owners of hooks. Each owner has a context and, if it is async, a
  task that ends after its last hook.

The grpcio-compatible server and `SubscriptionServer` supply their own ports, adapters or TLS as
`PartFactories`. They and `libevrpc.testing` reach the other parts through `parts_of`. A part calls
a public method, such as `stop`, on the server, because a program's subclass may override it.

Threads have the prefix `libevrpc-`, and most start only when they are needed. The main ones are:

    dispatch          accepts connections, passes them to loops, and looks for stuck work
    loop-N            owns connections and their timers, and runs inline handlers
    work-N            runs blocking handlers, and loops that are handed over
    asyncio           runs async handlers, unless the program supplies its loop
    pages, commands   render pages; execute steering commands and describe interfaces
    ready, probes     call `ready_check`; answer on `probe_listen`
    starting          logs a slow start
    stop, leave       stop in the background; deregister
    hooks             runs stop hooks

An idle thread sleeps until an event, a timer or a signal (waiting.py). It polls only what raises no
event, such as a file of rules, `ready_check`, or the progress of a stop. The last server that stops
restores the switch interval and asyncio's logger (process_settings.py).
"""
