"""Bad streams for the protocols of a server; see `tools/fuzz/wires.py`."""
