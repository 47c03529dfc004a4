"""Generated from libevrpc/proto/xds.proto by tools/generate/messages.py; do not edit."""

from google.protobuf import descriptor_pool, message_factory

DESCRIPTOR = descriptor_pool.Default().AddSerializedFile(
    b"\x0a\x12libevrpc/xds.proto\x12\x09evrpc.xds\x22&\x0a\x03Any\x12\x10\x0a\x08type_url\x18"
    b"\x01 \x01(\x09\x12\x0d\x0a\x05value\x18\x02 \x01(\x0c\x22\x1c\x0a\x0bUInt32Value\x12\x0d"
    b"\x0a\x05value\x18\x01 \x01(\x0d\x22\xbf\x01\x0a\x10DiscoveryRequest\x12\x14\x0a\x0cversion"
    b"_info\x18\x01 \x01(\x09\x12\x16\x0a\x0eresource_names\x18\x03 \x03(\x09\x12\x10\x0a\x08typ"
    b"e_url\x18\x04 \x01(\x09\x12\x16\x0a\x0eresponse_nonce\x18\x05 \x01(\x09\x128\x0a\x0cerror_"
    b"detail\x18\x06 \x01(\x0b2\x22.evrpc.xds.DiscoveryRequest.Status\x1a\x19\x0a\x06Status\x12"
    b"\x0f\x0a\x07message\x18\x02 \x01(\x09\x22m\x0a\x11DiscoveryResponse\x12\x14\x0a\x0cversion"
    b"_info\x18\x01 \x01(\x09\x12!\x0a\x09resources\x18\x02 \x03(\x0b2\x0e.evrpc.xds.Any\x12\x10"
    b"\x0a\x08type_url\x18\x04 \x01(\x09\x12\x0d\x0a\x05nonce\x18\x05 \x01(\x09\x22\x84\x01\x0a"
    b"\x08Listener\x12\x0c\x0a\x04name\x18\x01 \x01(\x09\x125\x0a\x0capi_listener\x18\x13 \x01("
    b"\x0b2\x1f.evrpc.xds.Listener.ApiListener\x1a3\x0a\x0bApiListener\x12$\x0a\x0capi_listener"
    b"\x18\x01 \x01(\x0b2\x0e.evrpc.xds.Any\x22\xeb\x04\x0a\x15HttpConnectionManager\x12I\x0a"
    b"\x0croute_config\x18\x04 \x01(\x0b23.evrpc.xds.HttpConnectionManager.RouteConfiguration"
    b"\x12A\x0a\x0chttp_filters\x18\x05 \x03(\x0b2+.evrpc.xds.HttpConnectionManager.HttpFilter"
    b"\x1a,\x0a\x0aRouteMatch\x12\x13\x0a\x06prefix\x18\x01 \x01(\x09H\x00\x88\x01\x01B\x09\x0a"
    b"\x07_prefix\x1a\x1e\x0a\x0bRouteAction\x12\x0f\x0a\x07cluster\x18\x01 \x01(\x09\x1a\x80"
    b"\x01\x0a\x05Route\x12:\x0a\x05match\x18\x01 \x01(\x0b2+.evrpc.xds.HttpConnectionManager.Ro"
    b"uteMatch\x12;\x0a\x05route\x18\x02 \x01(\x0b2,.evrpc.xds.HttpConnectionManager.RouteAction"
    b"\x1aV\x0a\x0bVirtualHost\x12\x0f\x0a\x07domains\x18\x02 \x03(\x09\x126\x0a\x06routes\x18"
    b"\x03 \x03(\x0b2&.evrpc.xds.HttpConnectionManager.Route\x1aY\x0a\x12RouteConfiguration\x12C"
    b"\x0a\x0dvirtual_hosts\x18\x02 \x03(\x0b2,.evrpc.xds.HttpConnectionManager.VirtualHost\x1a@"
    b"\x0a\x0aHttpFilter\x12\x0c\x0a\x04name\x18\x01 \x01(\x09\x12$\x0a\x0ctyped_config\x18\x04 "
    b"\x01(\x0b2\x0e.evrpc.xds.Any\x22\x99\x04\x0a\x07Cluster\x12\x0c\x0a\x04name\x18\x01 \x01("
    b"\x09\x12.\x0a\x04type\x18\x02 \x01(\x0e2 .evrpc.xds.Cluster.DiscoveryType\x12?\x0a\x12eds_"
    b"cluster_config\x18\x03 \x01(\x0b2#.evrpc.xds.Cluster.EdsClusterConfig\x12<\x0a\x10circuit_"
    b"breakers\x18\x0a \x01(\x0b2\x22.evrpc.xds.Cluster.CircuitBreakers\x1a\x18\x0a\x16Aggregate"
    b"dConfigSource\x1aF\x0a\x0cConfigSource\x126\x0a\x03ads\x18\x03 \x01(\x0b2).evrpc.xds.Clust"
    b"er.AggregatedConfigSource\x1aG\x0a\x10EdsClusterConfig\x123\x0a\x0aeds_config\x18\x01 \x01"
    b"(\x0b2\x1f.evrpc.xds.Cluster.ConfigSource\x1a:\x0a\x0aThresholds\x12,\x0a\x0cmax_requests"
    b"\x18\x04 \x01(\x0b2\x16.evrpc.xds.UInt32Value\x1aD\x0a\x0fCircuitBreakers\x121\x0a\x0athre"
    b"sholds\x18\x01 \x03(\x0b2\x1d.evrpc.xds.Cluster.Thresholds\x22$\x0a\x0dDiscoveryType\x12"
    b"\x0a\x0a\x06STATIC\x10\x00\x12\x07\x0a\x03EDS\x10\x03\x22\x92\x05\x0a\x15ClusterLoadAssign"
    b"ment\x12\x14\x0a\x0ccluster_name\x18\x01 \x01(\x09\x12G\x0a\x09endpoints\x18\x02 \x03(\x0b"
    b"24.evrpc.xds.ClusterLoadAssignment.LocalityLbEndpoints\x1a\x1c\x0a\x08Locality\x12\x10\x0a"
    b"\x08sub_zone\x18\x03 \x01(\x09\x1aH\x0a\x0dSocketAddress\x12\x0f\x0a\x07address\x18\x02 "
    b"\x01(\x09\x12\x17\x0a\x0aport_value\x18\x03 \x01(\x0dH\x00\x88\x01\x01B\x0d\x0a\x0b_port_v"
    b"alue\x1aQ\x0a\x07Address\x12F\x0a\x0esocket_address\x18\x01 \x01(\x0b2..evrpc.xds.ClusterL"
    b"oadAssignment.SocketAddress\x1aE\x0a\x08Endpoint\x129\x0a\x07address\x18\x01 \x01(\x0b2(.e"
    b"vrpc.xds.ClusterLoadAssignment.Address\x1aI\x0a\x0aLbEndpoint\x12;\x0a\x08endpoint\x18\x01"
    b" \x01(\x0b2).evrpc.xds.ClusterLoadAssignment.Endpoint\x1a\xcc\x01\x0a\x13LocalityLbEndpoin"
    b"ts\x12;\x0a\x08locality\x18\x01 \x01(\x0b2).evrpc.xds.ClusterLoadAssignment.Locality\x12A"
    b"\x0a\x0clb_endpoints\x18\x02 \x03(\x0b2+.evrpc.xds.ClusterLoadAssignment.LbEndpoint\x125"
    b"\x0a\x15load_balancing_weight\x18\x03 \x01(\x0b2\x16.evrpc.xds.UInt32Valueb\x06proto3"
)

_MESSAGES = DESCRIPTOR.message_types_by_name
Any = message_factory.GetMessageClass(_MESSAGES["Any"])
UInt32Value = message_factory.GetMessageClass(_MESSAGES["UInt32Value"])
DiscoveryRequest = message_factory.GetMessageClass(_MESSAGES["DiscoveryRequest"])
DiscoveryResponse = message_factory.GetMessageClass(_MESSAGES["DiscoveryResponse"])
Listener = message_factory.GetMessageClass(_MESSAGES["Listener"])
HttpConnectionManager = message_factory.GetMessageClass(_MESSAGES["HttpConnectionManager"])
Cluster = message_factory.GetMessageClass(_MESSAGES["Cluster"])
ClusterLoadAssignment = message_factory.GetMessageClass(_MESSAGES["ClusterLoadAssignment"])
