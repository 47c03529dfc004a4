"""Resolve names under `.test` from a test's table; look-ups of other names block."""

import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from libevrpc.net import resolver

ANSWER_S = 20.0


def resolve_with(patch: pytest.MonkeyPatch, answer: Callable[[str, int], list[str]]) -> None:
    """Give each look-up of the library the IP addresses that `answer(host, family)` returns."""

    def ask_system(host: str, port: int, family: int) -> list[resolver.Address]:
        return [
            (socket.AF_INET6 if ":" in each else socket.AF_INET, (each, port))
            for each in answer(host, family)
        ]

    patch.setattr(resolver, "ask_system", ask_system)


class Zone:
    """Answers in place of the system's resolver.

    Attributes:
        names: name -> its numeric addresses. Any other question waits until `released` is set, and
            fails then.
        asked: every name that was asked for.
    """

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.names: dict[str, list[str]] = {}
        self.asked: list[str] = []
        self.released = threading.Event()
        self._usual = socket.getaddrinfo
        patch.setattr(socket, "getaddrinfo", self._resolve)

    def _resolve(self, host: str, *given: Any, **options: Any) -> list[Any]:
        if not host.endswith(".test"):
            return self._usual(host, *given, **options)
        self.asked.append(host)
        if host not in self.names:
            self.released.wait(ANSWER_S)
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        found = [self._usual(each, *given, **options) for each in self.names[host]]
        return [each for entries in found for each in entries]


@pytest.fixture
def zone(monkeypatch: pytest.MonkeyPatch) -> Iterator[Zone]:
    """Give the names; at the end every question that waits fails."""
    made = Zone(monkeypatch)
    yield made
    made.released.set()
    for thread in threading.enumerate():
        if thread.name.startswith("libevrpc-resolve"):
            thread.join(ANSWER_S)
