"""Serve the committed map to gRPC's own clients by xDS: ADS v3, state of the world.

The sources are gRFC A27 in grpc/proposal, and "xDS REST and gRPC protocol" in Envoy's manual.
"""
