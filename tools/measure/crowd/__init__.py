"""Thousands of made-up servers and clients in a few processes, for `tools/measure/fleet.py`."""
