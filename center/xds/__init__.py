"""Serve the committed map to gRPC's own clients by xDS: ADS v3, state of the world.

The sources are gRFC A27 in grpc/proposal, and "xDS REST and gRPC protocol" in Envoy's manual.

service.py has the streams, subscription.py the state of one, catalog.py and hosts.py the shared
lists of endpoints, and resources.py their encoding. The adapter reads only the served snapshot, and
keeps all its state on the asyncio loop of its `SubscriptionServer`.

libevrpc/proto/xds.proto stands in for the package xds-protos, which requires grpcio and overwrites
files of googleapis-common-protos, a dependency of the extra `gen`.
"""
