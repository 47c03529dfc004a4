"""Registries: servers announce themselves there, clients find them there.

targets.py           parses targets, such as `center://host:8899`
base.py              the interface of both ends, and how a target gets its adapter
announcement.py      what a server passes to its registries
announcer.py         the server's end of all registries but the centers
watcher.py           the client's end of these registries
session.py           what their adapters implement
tls.py               TLS to these registries
record.py            a server as JSON, as these registries store it
state_file.py        files that survive a restart, such as cached endpoints
backends/            an adapter for each registry
"""
