"""The parts of `make demo`, and a simulator of callers for Lars."""
