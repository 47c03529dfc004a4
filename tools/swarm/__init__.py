"""Test the call path with a swarm: each seed draws features and faults, and plays them.

`drawing.py` makes a seed's setup, and `runs.py` starts a process of `player.py` for it. The player
starts two servers (`nodes.py`, `server.py`), calls them (`callers.py`) while `faults.py` disturbs
them, and then probes them at rest (`probes.py`). All processes write to one history
(`history.py`), which `checks.py` judges.

Some seeds draw counters instead of jobs. Their servers keep counts by key (`counters.py`),
`counting.py` adds to them while the keys move, and `counter_checks.py` judges the history.
"""
