"""A plain grpcio client that calls Echo again and again: `grpcio_client.py TARGET PAUSE_MS`.

For each line on standard input it makes that many further calls, and prints as JSON which servers
have answered since the last line, and the errors.
"""

import json
import os
import sys
import threading
import time
from collections import Counter, deque

import grpc


def main() -> None:
    """Run until standard input ends."""
    channel = grpc.insecure_channel(sys.argv[1])
    echo: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/echo.EchoService/Echo")
    outcomes: deque[bytes | str] = deque()

    def call() -> None:
        try:
            outcomes.append(echo(b"", timeout=20)[2:])  # without the field's tag and length
        except grpc.RpcError as error:
            outcomes.append(f"{error.code().name}: {error.details()}")

    def keep_calling() -> None:
        while True:
            call()
            time.sleep(int(sys.argv[2]) / 1000)

    threading.Thread(target=keep_calling, daemon=True).start()
    for line in sys.stdin:
        for _ in range(int(line)):
            call()
        taken = [outcomes.popleft() for _ in range(len(outcomes))]
        served = Counter(each.decode() for each in taken if isinstance(each, bytes))
        failed = [each for each in taken if isinstance(each, str)]
        print(json.dumps({"served": served, "failed": failed}), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
