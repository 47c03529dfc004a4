"""Whether the application can serve: by `set_ready`, and by its check function."""

import inspect
import threading
from collections.abc import Awaitable, Callable

from libevrpc.errors import UsageError
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import one_line

log = get_logger(__name__)

ReadyCheck = Callable[[], object]
"""Returns, or is a coroutine function that returns, whether the application can serve."""

NOT_REGISTERED = "not registered"
"""What readiness probes answer while a server awaits its first registration."""

CHECK_PERIODS_MAX = 3
CHECK_MIN_S = 3.0
"""A check that takes longer than both of these counts as failed until it returns."""


class CheckFailedError(Exception):
    """Raised by a check of our own; its text alone is logged as the reason."""


class Readiness:
    """See the module. The check runs on the thread `libevrpc-ready`. Thread-safe.

    Args:
        check: None: only `set` decides.
        on_change: called after each change of `ready`.
        name: of the check, for the log.

    Raises:
        UsageError: the check is no function.

    Attributes:
        wanted: the last value of `set`.
    """

    def __init__(
        self, check: ReadyCheck | None, on_change: Callable[[], None], name: str = "ready_check"
    ) -> None:
        if check is not None and not callable(check):
            raise UsageError(f"ready_check = {check!r}: pass a function without parameters")
        self.wanted = True
        self._check = check
        self._on_change = on_change
        self._name = name
        self._passed: bool | None = None if check else True  # None: it has not run yet
        self._stopped = threading.Event()

    @property
    def ready(self) -> bool:
        """Whether the application can serve."""
        return self.wanted and bool(self._passed)

    def set(self, ready: bool) -> None:
        """Take the application's own word."""
        if ready != self.wanted:
            self.wanted = ready
            log.warning("set_ready(%s)", ready)
            self._on_change()

    def start(
        self, every_s: float, wait_for: Callable[[Awaitable[object]], object], limit_s: float = 0.0
    ) -> None:
        """Begin to call the check; `wait_for` returns the result of an async one. Once.

        A check that runs for `limit_s` counts as failed; 0: see `CHECK_MIN_S`.
        """
        if self._check is not None:
            limit_s = limit_s or max(CHECK_MIN_S, CHECK_PERIODS_MAX * every_s)
            arguments = self._check, every_s, limit_s, wait_for
            threading.Thread(
                target=self._run, args=arguments, name="libevrpc-ready", daemon=True
            ).start()

    def stop(self) -> None:
        """Call the check no more; a call that runs is not waited for."""
        self._stopped.set()

    def _run(
        self,
        check: ReadyCheck,
        every_s: float,
        limit_s: float,
        wait_for: Callable[[Awaitable[object]], object],
    ) -> None:
        while not self._stopped.is_set():
            overdue = threading.Timer(limit_s, self._note, [f"it has run for {limit_s:g} s"])
            overdue.daemon = True
            try:
                overdue.start()
                result = check()
                if inspect.isawaitable(result):
                    result = wait_for(result)
                failure = "" if result else f"it has returned {result!r}"
            except CheckFailedError as exc:
                failure = str(exc)
            except BaseException as exc:  # noqa: BLE001 - sys.exit() must not end the checks
                failure = f"it has raised {exc!r}"
            overdue.cancel()
            if overdue.is_alive():
                overdue.join()  # or it could overwrite this result
            self._note(failure)
            self._stopped.wait(every_s)

    def _note(self, failure: str) -> None:
        passed = self._passed
        self._passed = not failure
        if passed == self._passed or self._stopped.is_set():
            return
        if failure:
            log.warning("not ready, %s fails: %s", self._name, one_line(failure))
        elif passed is not None:
            log.warning("%s passes again", self._name)
        self._on_change()
