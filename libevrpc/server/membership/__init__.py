"""A server as a member of a cluster: its registration, readiness and steering.

The server describes itself in an `Announcement` (registration.py), which steering.py and
readiness.py change. Values that have no field in the map travel as reserved tags
(libevrpc/balancing/tags.py). The opening text of `center` follows the announcement to the clients.
"""
