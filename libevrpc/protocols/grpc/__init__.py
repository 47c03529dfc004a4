"""gRPC over HTTP/2, by "PROTOCOL-HTTP2" and RFC 9113. Needs h2.

Names in quotes are documents in doc/ of the repository grpc/grpc.
"""
