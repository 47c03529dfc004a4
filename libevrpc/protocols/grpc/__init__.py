"""gRPC over HTTP/2, by "PROTOCOL-HTTP2".

Names in quotes are documents in the folder doc of the repository grpc/grpc.

The engines extend those of http2/. The server's engine also carries HTTP pages and calls
(plain_http.py). It answers health checks and reflection itself, because interceptors and access
rules would refuse the probes of Kubernetes. routing.py checks a call's token, and finds its method.
"""
