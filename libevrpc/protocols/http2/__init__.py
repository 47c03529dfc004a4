"""HTTP/2 (RFC 9113) and its header compression HPACK (RFC 7541), for both ends. Pure.

The library h2 alone costs more than a whole call of grpcio, so it only serves the tests, as their
oracle. This code makes no object for a frame, and none for an event that only it would read.
"""
