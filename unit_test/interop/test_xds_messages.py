"""Our few fields of xDS are those of its published messages."""

import subprocess
import sys

import pytest
from launch.xds.clients import INSTALLED

from center.xds import resources
from center.xds.service import METHOD
from unit_test.support.services import require

# A process of its own: the originals bring a package `google`, and stay in the descriptor pool.
COMPARE = """
import sys
from libevrpc.gen import xds_pb2
sys.path.append(sys.argv[1])
from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.extensions.filters.http.router.v3.router_pb2 import Router
from envoy.extensions.filters.network.http_connection_manager.v3 import http_connection_manager_pb2
from envoy.service.discovery.v3 import ads_pb2
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse
from center.xds.resources import listener

def compare(ours, theirs):
    for field in ours.fields:
        other = theirs.fields_by_name[field.name]
        for name in ("number", "type", "is_repeated"):
            assert getattr(field, name) == getattr(other, name), (field.full_name, name)
        if field.message_type:
            compare(field.message_type, other.message_type)
        for value in field.enum_type.values if field.enum_type else ():
            assert other.enum_type.values_by_name[value.name].number == value.number, value.name

connections = http_connection_manager_pb2.HttpConnectionManager()
kinds = Listener, Cluster, ClusterLoadAssignment
for each in (*kinds, DiscoveryRequest, DiscoveryResponse, connections):
    compare(getattr(xds_pb2, each.DESCRIPTOR.name).DESCRIPTOR, each.DESCRIPTOR)
assert Listener.FromString(listener("a")).api_listener.api_listener.Unpack(connections)
assert connections.http_filters[-1].typed_config.Is(Router.DESCRIPTOR)
assert connections.route_config.virtual_hosts[0].routes[0].match.HasField("prefix")
for each in kinds:
    print("type.googleapis.com/" + each.DESCRIPTOR.full_name)
print(ads_pb2.DESCRIPTOR.services_by_name["AggregatedDiscoveryService"].methods[0].full_name)
"""


@pytest.mark.slow
def test_names_numbers_and_types_are_those_of_the_originals():
    originals = INSTALLED / "python"
    require("" if originals.is_dir() else "xds-protos")
    done = subprocess.run(
        [sys.executable, "-c", COMPARE, str(originals)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    kinds = resources.LISTENER, resources.CLUSTER, resources.ASSIGNMENT
    assert done.stdout.split() == [*kinds, ".".join(METHOD)]
