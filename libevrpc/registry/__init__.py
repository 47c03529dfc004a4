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

An adapter for another registry supplies two session classes. etcd, Consul and HTTP registries share
http_client.py.

A server's threads `libevrpc-report` and `libevrpc-announce` write to centers and to other
registries, a client's `libevrpc-pull` and `libevrpc-watch` read from them, and `libevrpc-state`
writes the state files. A server with a declared key gets its maps on `libevrpc-maps`.
"""
