"""gRPC over HTTP/2, by "PROTOCOL-HTTP2".

Names in quotes are documents in the folder doc of the repository grpc/grpc.
"""
