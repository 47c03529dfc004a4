"""An owned key goes to its owner whatever the calls say of it, unless that server is excluded."""

import random

import pytest

from libevrpc.balancing.balancers import BALANCERS, balancer_named
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.keys import OwnedKey
from libevrpc.balancing.slots import SlotTable
from libevrpc.errors import RpcError
from libevrpc.net.addresses import Endpoint

SERVERS = tuple(Endpoint(host, 1, limit=1) for host in "abc")
KEYS = [b"%d" % each for each in range(30)]
KEY = OwnedKey(b"ada")


@pytest.fixture(params=["table of the centers", "no table"])
def made(request):
    def make(name="p2c", servers=SERVERS):
        balancer = balancer_named(name, random.Random(7))
        owners = b"".join(bytes([slot % len(servers), 0]) for slot in range(64) if servers)
        slots = SlotTable(servers, owners) if servers and "centers" in request.param else None
        balancer._update_(EndpointSet(servers, slots))
        return balancer

    return make


@pytest.mark.parametrize("name", BALANCERS)
def test_an_owned_key_has_the_server_of_the_same_plain_key(made, name):
    first, second = made(name), made(name)
    owners = [first._pick_(0.0, OwnedKey(key)) for key in KEYS]
    assert owners == [second._pick_(0.0, key) for key in KEYS]
    assert {*owners} == {*SERVERS}


def test_failures_move_only_a_plain_key(made):
    balancer = made()
    owner = balancer._pick_(0.0, KEY)
    balancer._set_aside_(owner, 0.0)
    assert balancer._pick_(0.0, KEY) == owner != balancer._pick_(0.0, bytes(KEY))


def test_exclusions_lead_through_all_servers_in_one_order(made):
    balancer, order = made(), []
    while (endpoint := balancer._pick_(0.0, KEY, tuple(order))) is not None:
        assert endpoint == made()._pick_(0.0, bytes(KEY), tuple(order))
        order.append(endpoint)
    assert len(order) == len({*order}) == len(SERVERS)


def test_a_full_owner_refuses_its_keys_and_no_others(made):
    balancer = made()
    owners = {key: balancer._pick_(0.0, key) for key in map(OwnedKey, KEYS)}
    balancer._started_(SERVERS[0], 0.0)
    for key, owner in owners.items():
        if owner == SERVERS[0]:
            with pytest.raises(RpcError, match="RESOURCE_EXHAUSTED.*a:1"):
                balancer._pick_(0.0, key)
        else:
            assert balancer._pick_(0.0, key) == owner


def test_without_servers_a_key_has_none(made):
    assert made(servers=())._pick_(0.0, KEY) is None
