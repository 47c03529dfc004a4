"""Ask the other centers for the figures of their servers, at their ports for clients."""

import math
from collections import Counter
from collections.abc import Container, Iterator, Mapping
from concurrent.futures import as_completed
from contextlib import ExitStack
from typing import Any

from center.monitoring.figures import EXCHANGE_S
from libevrpc.config.loading import INTERNAL
from libevrpc.errors import EvrpcError
from libevrpc.gen import center_pb2
from libevrpc.observe.failures import get_logger

log = get_logger(__name__)

ASK_S = 1.0
"""How long another center may take to send its figures."""
FAILURES_LOGGED = 10
"""So many failures in a row are logged. The restart of a center causes fewer."""

OVERVIEW = center_pb2.DESCRIPTOR.services_by_name["CenterOverview"]


class Exchange:
    """The connections to the other centers. For one thread.

    Args:
        others: the client address of each other center, by its id.
        credentials: the arguments of a client that calls them.
        tls_optional: TLS is being introduced, so another center may lack it or require it.

    Attributes:
        missing: by id, why a center's figures are missing. It is replaced, never changed.
    """

    def __init__(
        self, others: Mapping[int, str], credentials: Mapping[str, Any], tls_optional: bool
    ) -> None:
        self.missing: Mapping[int, str] = {}
        self._others = others
        self._credentials = credentials
        self._tls_optional = tls_optional
        self._switched: set[int] = set()  # called with TLS although it is optional here
        self._clients = {center: ExitStack() for center in others}
        self._calls: dict[tuple[int, bool], Any] = {}
        self._answered_s: dict[int, float] = {}
        self._failures: Counter[int] = Counter()

    def close(self) -> None:
        """Close the connections."""
        for center in self._others:
            self._disconnect(center)

    def _disconnect(self, center: int) -> None:
        self._clients[center].close()
        self._calls = {key: call for key, call in self._calls.items() if key[0] != center}

    def ask(
        self, now_s: float, live: Container[int], with_clients: bool = False
    ) -> Iterator[tuple[int, center_pb2.FiguresResponse]]:
        """Yield each center's id and answer on arrival, so that a silent one delays no other.

        Only the `live` centers are asked. No server reports to the others, and a client that stayed
        open would keep resolving their names.
        """
        futures, missing = {}, {}
        for center in self._others:
            if center not in live:
                self._disconnect(center)
                continue
            within_s = now_s - self._answered_s.get(center, -math.inf)
            request = center_pb2.FiguresRequest(departed_within_s=within_s + 2 * EXCHANGE_S)
            request.with_clients = with_clients
            try:
                futures[self._call_of(center).future(request)] = center
            except EvrpcError as exc:  # the token file is unreadable by now
                missing[center] = str(exc)
        for future in as_completed(futures):
            center = futures[future]
            # A raised error would form a cycle with this frame, and keep the answers in memory.
            if (error := future.exception()) is not None:
                missing[center] = getattr(error, "text", str(error))
                continue
            self._answered_s[center] = now_s
            if self._failures.pop(center, 0) >= FAILURES_LOGGED:
                log.info("center %d sends its figures again", center)
            yield center, future.result()
        for center, reason in missing.items():
            if self._tls_optional:
                self._switched ^= {center}
            self._count_failure(center, reason)
        self.missing = missing

    def _count_failure(self, center: int, reason: str) -> None:
        self._failures[center] += 1
        if self._failures[center] == FAILURES_LOGGED:
            text = "cannot fetch the figures of center %d at %s, which weights and pages need: %s"
            log.warning(text, center, self._others[center], reason)

    def _call_of(self, center: int) -> Any:
        switched = center in self._switched
        if (center, switched) not in self._calls:
            from libevrpc import RpcClient  # a single center does not need its memory

            own = {**self._credentials, "tls": "required"} if switched else self._credentials
            client = RpcClient(
                self._others[center],
                timeout_s=ASK_S,
                retries_max=0,
                wire="prpc",
                keep_freed_bytes=0,
                **own,
                **INTERNAL,
            )
            self._clients[center].enter_context(client)
            self._calls[center, switched] = client.stub(OVERVIEW).Figures
        return self._calls[center, switched]
