"""A plain grpcio server with gRPC's health service: `grpcio_process.py LISTEN NAME`.

Its Echo answers with NAME. A line `SERVICE=STATUS` on standard input sets a health, and is echoed.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
from grpc_health.v1 import health, health_pb2_grpc


def main() -> None:
    listen, name = sys.argv[1:]
    reply = b"\n%c%s" % (len(name), name.encode())
    echo = {"Echo": grpc.unary_unary_rpc_method_handler(lambda request, context: reply)}
    server = grpc.server(ThreadPoolExecutor(2))
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler("echo.EchoService", echo)]
    )
    health_pb2_grpc.add_HealthServicer_to_server(healths := health.HealthServicer(), server)
    server.add_insecure_port(listen)
    server.start()
    print(f"listening on {listen}", flush=True)  # noqa: T201
    for line in sys.stdin:
        healths.set(*line.strip().split("="))
        print(line, end="", flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
