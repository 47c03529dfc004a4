"""The figures, history and pages of a center.

The figures stay outside the map. Each center keeps those of its own servers, and fetches the rest
(figures.py, exchange.py, overview.py, monitor.py).

Each report of a server, and each pull of a client, has a *digest*: the process's calls and its own
findings. Both count failures by kind (libevrpc/observe/failure_counts.py), and find symptoms by the
same test (libevrpc/registry/backends/center/symptoms.py). A center reads the digests only for a
page, a scrape or `libevrpc status`. It groups the findings under the deepest service (trouble.py),
words each row (headline.py, facts.py), and sums and draws the calls (service_map.py, picture.py,
layout.py).
unit_test/center/outages/ checks each sentence against clusters and faults that seeds draw.
"""
