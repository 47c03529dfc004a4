"""What both ends of a call share: streams, the interceptor chain, and the scope of a handler.

Typed services add no step to a call. Their contract (contract.py) supplies codecs to the client's
`MethodSpec` and the server's `MethodEntry`, and may declare exceptions (declared_errors.py), a key
(keys.py) and batches (batched.py). Undecorated classes use libevrpc/encoding/conversion.py instead,
because msgspec lacks Go's rules for missing values.

Each connection has one timer, for its earliest deadline (deadlines.py). On the server it first
fires shortly before, to tell the caller which nested call the handler is waiting for (nested.py).
Nested calls inherit their deadline through scope.py.
"""
