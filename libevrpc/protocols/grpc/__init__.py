"""gRPC over HTTP/2, as in doc/PROTOCOL-HTTP2.md of grpc/grpc and RFC 9113. Needs h2."""
