"""Registries: servers announce themselves there, clients find them there.

targets.py           parses targets, such as `center://host:8899`
base.py              the interface of both ends, and how a target gets its adapter
center.py            both ends of the centers; center_link.py has their connections
announcer.py         the server's end of all other registries
watcher.py           the client's end of all other registries
session.py           what their adapters implement
zookeeper.py, etcd.py, consul.py, http.py, dns.py, file.py
                     these adapters; zookeeper_session.py and etcd_gateway.py have the requests
http_table.py        what an HTTP registry stores and sends
record.py            a server as JSON, as these registries store it
state_file.py        files that survive a restart, such as cached endpoints
"""
