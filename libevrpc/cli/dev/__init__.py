"""The parts of `libevrpc dev`, which runs a center and one `libevrpc serve` for each service.

supervisor.py watches the center (center.py) and the services (service.py). Each service records its
imports and its files of settings in a file (imports.py), and ends with its pipe
(libevrpc/cli/children.py).
"""
