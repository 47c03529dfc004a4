"""Shared by tests of TinyRPC's client: the sample's arguments, and a scripted server."""

import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from libevrpc import RpcClient, RpcError
from libevrpc.protocols.tinyrpc.codec import Message, ServerCodec


@dataclass
class Args:
    Num1: int
    Num2: int


def serve(script: Callable[[ServerCodec, Message], bytes]) -> Callable[[socket.socket], object]:
    """Give a peer that greets as TinyRPC does and answers each request with what `script` says."""

    def run(sock: socket.socket) -> None:
        stream = ServerCodec("tinyrpc", 1 << 20)
        while data := sock.recv(65536):
            if stream.feed(data):
                sock.sendall(stream.option_answer())
            while (message := stream.next_message()) is not None:
                sock.sendall(script(stream, message))

    return run


def answered(stream: ServerCodec, message: Message) -> bytes:
    header = message.header
    args = message.body.decode(Args)
    total = stream.encode_body(args.Num1 + args.Num2, int)
    return stream.reply(header.ServiceMethod, header.Seq, total)


def call(address: str, **settings: Any) -> Any:
    with RpcClient(address, **{"wire": "tinyrpc", **settings}) as client:
        return client.call("Foo.Sum", Args(1, 3), result=int)


def failure(address: str, **settings: Any) -> RpcError:
    with pytest.raises(RpcError) as caught:
        call(address, **{"retries_max": 0, **settings})
    return caught.value
