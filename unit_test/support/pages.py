"""Read the pages of servers and centers."""

import json
from contextlib import closing
from http.client import HTTPConnection

from prometheus_client.parser import text_string_to_metric_families

from unit_test.support.rpc import WAIT_S


def get(address, path, body=None, **headers):
    with closing(HTTPConnection(address, timeout=WAIT_S)) as connection:
        headers["Content-Type"] = "application/json"
        connection.request("POST" if body else "GET", path, body, headers)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()


def report(address, path):
    return json.loads(get(address, path, Accept="application/json")[1])


def samples(address):
    """Return the metrics by their name and their labels' values, ordered by the labels' names."""
    return {
        (
            each.name.removeprefix("libevrpc_"),
            *map(each.labels.get, sorted(each.labels)),
        ): each.value
        for family in text_string_to_metric_families(get(address, "/metrics")[1])
        for each in family.samples
    }
