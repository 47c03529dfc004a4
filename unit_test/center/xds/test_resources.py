"""The list of servers that xDS clients get: which servers it has, and their weights."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from center.xds import resources
from center.xds.resources import Located
from libevrpc.balancing.tags import share_tag
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.gen import xds_pb2


def server(port, weight=1.0, share=0.0, state=ServerState.UP, addresses=("10.0.0.1",)):
    tags = (share_tag(share),) if share else ()
    return Located(ServerEntry(f"host:{port}", ("x.Y",), weight, state, tags=tags), addresses, port)


def localities(servers, removed=()):
    encoded = resources.assignment("x.Y", resources.to_call(servers), removed)
    return xds_pb2.ClusterLoadAssignment.FromString(encoded).endpoints


def percentages(*servers):
    weights = [each.load_balancing_weight.value for each in localities(servers)]
    return [round(100 * each / sum(weights), 2) for each in weights]


def addresses_in(locality):
    sockets = (each.endpoint.address.socket_address for each in locality.lb_endpoints)
    return [(each.address, each.port_value) for each in sockets]


@pytest.mark.parametrize(
    ("servers", "wanted"),
    [
        ([server(1), server(2), server(3, 2.0)], [25, 25, 50]),
        ([server(1), server(2, 3.0), server(3, 9.0, share=20)], [20, 60, 20]),
        ([server(1), server(2, share=90), server(3, share=60)], [0, 60, 40]),
        ([server(1, share=5), server(2, share=15)], [25, 75]),
        ([server(1, 0.0), server(2, 0.0)], [50, 50]),
    ],
)
def test_weights_and_shares_divide_the_calls_as_our_balancers_do(servers, wanted):
    assert percentages(*servers) == wanted


@pytest.mark.parametrize("state", [ServerState.DRAINING, ServerState.SUSPECT])
def test_a_server_that_is_not_up_is_listed_only_without_another(state):
    aside, unresolved = server(1, state=state), server(3, addresses=())
    assert [each.port for each in resources.to_call([aside, server(2)])] == [2]
    assert [each.port for each in resources.to_call([aside, unresolved])] == [1]
    assert resources.to_call([unresolved]) == []


def test_an_address_is_listed_once():
    both = server(1, addresses=("10.0.0.1", "::1"))
    found = localities([server(1), both, server(1), server(2)])
    assert list(map(addresses_in, found)) == [[("10.0.0.1", 1)], [("::1", 1)], [("10.0.0.1", 2)]]


def test_a_removed_server_keeps_its_locality_with_a_port_that_refuses():
    _, *marks = localities([server(1)], ["host:2", "host:3"])
    assert [each.locality.sub_zone for each in marks] == ["host:2", "host:3"]
    assert list(map(addresses_in, marks)) == [[("127.0.0.1", 0)], [("127.0.0.2", 0)]]
    # Node rejects an address without this field.
    assert marks[0].lb_endpoints[0].endpoint.address.socket_address.HasField("port_value")


@pytest.mark.slow
@given(st.lists(st.tuples(st.floats(0, 65), st.sampled_from([0, 0, 0.001, 5, 100])), min_size=1))
def test_every_server_has_a_weight_and_their_sum_fits(figures):
    found = localities([server(port, *each) for port, each in enumerate(figures, 1)])
    weights = [each.load_balancing_weight.value for each in found]
    assert len(weights) == len(figures)
    assert min(weights) >= 1
    assert sum(weights) < 2**31
