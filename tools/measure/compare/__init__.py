"""The systems that `tools/measure/coordination.py` compares, and its measurements."""
