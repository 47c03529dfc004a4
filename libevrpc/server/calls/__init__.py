"""The calls of a server: their methods, admission, execution and end.

`CallTable` (table.py) admits and finishes the calls of one connection, and a `ServerCall` (call.py)
runs one of them. Common calls skip the steps that would do nothing for them, so **a new rule needs
its condition in shortcuts.py**.

`CallHost.unfinished` is the account of the work of one loop. `enter` adds a call, and
`ServerCall.release` removes it once it has ended and no handler runs for it. A limiter (limiter.py)
stops counting the call at the same point.

overload.py has the rules of overload. The workers and each batcher keep a `CallQueue` under their
own lock, and pass the calls that it drops to `CallTable.skip`. A `DeadlineLimiter` is its method's
limiter only while it watches, so that other async calls keep their shortcuts.

If a method's replies have filled the connection, its further calls leave their threads and are
started later (postponed.py). `ServerCall.run` checks that, so no shortcut skips it. With
interceptors (chain.py), a result is encoded after the converters and before the other interceptors
end (intercepted.py). The table answers heartbeats, cancellations and descriptions itself
(internal.py).
"""
