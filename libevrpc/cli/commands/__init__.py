"""The commands of the `libevrpc` program, which `cli/main.py` lists."""
