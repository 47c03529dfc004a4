"""Steps of a session that are woken while they wait for an answer."""

import threading
from collections.abc import Callable

from libevrpc.registry.session import RegistryError
from unit_test.support.rpc import wait_until


def fails_when_woken(
    step: Callable[[], object], under_way: Callable[[], object], wake: Callable[[], None]
) -> None:
    """Run `step` on a thread and wake it while it waits; it must fail."""
    failures: list[RegistryError] = []

    def run() -> None:
        try:
            step()
        except RegistryError as exc:
            failures.append(exc)

    thread = threading.Thread(target=run)
    thread.start()
    wait_until(under_way)
    wake()
    thread.join(20.0)
    assert not thread.is_alive()
    assert len(failures) == 1
