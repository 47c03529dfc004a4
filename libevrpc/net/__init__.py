"""Bytes and time: the event loop, timers, transports, listeners and the dialer.

An `EventLoop` (eventloop.py) owns its sockets and timers. Other threads reach it through `post`,
which wakes it through a pipe, and reach an asyncio loop through `AsyncioLoop.post`
(asyncio_bridge.py). A transport (transport.py) reads and writes for the loop, with or without TLS
(tls.py). Long messages travel in pieces, to save copies (pieces.py, allocator.py).
"""
