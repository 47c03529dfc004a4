"""The bodies of messages: protobuf, plain values, gob, compression and checksums. Pure."""
