"""A server of several processes: the parent starts, replaces and stops children that serve.

Parent and child exchange msgpack arrays over a socket pair. The end of that stream is the end of
the other process.

    to the child:   state STATE (first, and at each change) | report NUMBER WITH_FAMILIES
                    | stop DRAIN_S | abort | answer NUMBER CODE BYTES_OR_TEXT
                    | list_running NUMBER [FILTER]
    to the parent:  hooks RUNNING | ready ADDRESS | error TEXT | figures NUMBER FIELDS
                    | families NUMBER LIST | exiting | saving | loss TEXT
                    | stopping DRAIN_S | steer NUMBER REQUEST WHO | gather NUMBER WITH_FAMILIES
                    | gather_running NUMBER [FILTER] | running NUMBER LIST | too_large TEXT
    before figures: unfinished COUNT | stuck COUNT | counters VALUES_BY_NAME
"""

import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import msgpack

from libevrpc.clock import monotonic_s
from libevrpc.errors import ConfigError, RpcError, StatusCode
from libevrpc.gen.internal_pb2 import SteerRequest
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.serial_thread import SerialThread
from libevrpc.net.transport import Transport
from libevrpc.observe.metrics import Family, joined_families
from libevrpc.server.calls.internal import outcome_of
from libevrpc.server.membership.readiness import NOT_REGISTERED
from libevrpc.server.monitoring.figures import Figures, ProcessRow, added
from libevrpc.server.processes.child import REPORT_S, ChildServer
from libevrpc.server.processes.launcher import Launcher
from libevrpc.server.processes.restart import ChildState, RollingRestart
from libevrpc.server.waiting import InterruptibleEvent, wait_until

log = logging.getLogger(__name__)

_START_S = 30.0
"""How long a child may be silent until it listens, beside its start hooks."""
_CHECK_S = 0.1
"""How often the parent looks for a signal while children are starting."""
_TURN_S = 0.5
"""How often the parent looks for frozen children, and goes on with a restart."""
_SILENT_S = 2.0
"""A child that has been silent for this long has missed a report."""
_REPLACE_S_MIN, _REPLACE_S_MAX = 0.05, 10.0
"""Delay before a child is replaced; it doubles while children live shorter than the maximum."""
_ABORT_S = 1.0
"""How long a child may take after the second signal or its time for a stop, until SIGKILL."""
_BUSY_SHARE = 0.1
"""A thread that only waits for the GIL wakes at each switch interval, and takes 2 % of a core."""
_BUSY_FACTOR = 6
"""A silent child that computes gets so many times `process_timeout_s`: one long call of C code can
hold the GIL."""
_UNSENT_BYTES_MAX = 16 * 1024 * 1024
"""A child that leaves this much unread is killed."""
_SAME_CODE = (
    "forked processes keep the code of their parent, so new code needs --start-method spawn"
)


def is_frozen(silent_s: float, busiest_s: float, timeout_s: float) -> bool:
    """Return True if a silent child is to be killed.

    Args:
        busiest_s: the processor time of its busiest thread since `_SILENT_S` of its silence.
        timeout_s: the setting `process_timeout_s`.
    """
    computes = busiest_s > _BUSY_SHARE * (silent_s - _SILENT_S)
    return 0.0 < timeout_s * (_BUSY_FACTOR if computes else 1) < silent_s


class _Child:
    """The parent's end of one child process; see `TransportOwner`."""

    def __init__(self, group: ProcessGroup, number: int, pid: int, transport: Transport) -> None:
        self.number = number
        self.pid = pid
        self.transport = transport
        self.started_s = monotonic_s()
        self.address = ""
        self.ready_s = 0.0  # when it began to listen
        self.error = ""
        self.loss = ""  # what it has lost if it ends before its next report
        self.figures = Figures()
        self.counters: dict[str, float] = {}  # these arrive before the other figures
        self.running: tuple[int, Sequence[Any]] = 0, ()  # its answer to the last `list_running`
        self.families: Sequence[Family] = ()  # the last ones that it has sent
        self.in_hooks = False
        self.is_leaving = False  # a restart has asked it to stop
        self.is_exiting = False
        self.silent_s = 0.0
        self.times_when_silent: dict[int, float] = {}  # of its threads, after `_SILENT_S`
        self.families_reported = 0
        self.reported = 0  # number of the last `report` that it has answered
        self._group = group
        self._unpacker = msgpack.Unpacker(use_list=False)

    def send(self, *message: object) -> None:
        if not self.transport.send(msgpack.packb(message)):
            self.transport.close("it does not read")

    def answer(self, number: int, figures: object) -> None:
        packed = msgpack.packb(figures)
        if len(packed) <= _UNSENT_BYTES_MAX // 2:
            self.send("answer", number, 0, packed)
        else:
            text = f"the figures of all processes have more than {_UNSENT_BYTES_MAX // 2} bytes"
            self.send("answer", number, int(StatusCode.RESOURCE_EXHAUSTED), text)

    @property
    def is_responsive(self) -> bool:
        return bool(self.address) and self.silent_s < _SILENT_S

    def has_answered(self, report: int, with_families: bool) -> bool:
        return self.reported >= report and (self.families_reported >= report or not with_families)

    def state(self, now_s: float) -> ChildState:
        listens = self.address and not (self.is_leaving or self.is_exiting)
        listens_s = now_s - self.ready_s if listens else None
        return ChildState(self.pid, listens_s, self.figures.state == "SERVING")

    def row(self, report: int) -> ProcessRow:
        """Return it for the table of processes, after it was asked for this `report`."""
        counts = self.figures.counts
        missing = self.address and self.reported < report
        state = "UNREACHABLE" if missing else self.figures.state
        return ProcessRow(
            self.number,
            self.pid,
            self.address,
            state,
            counts.connections,
            counts.in_flight,
            counts.calls,
        )

    def on_bytes(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for message in self._unpacker:
            self._group.on_message(self, message)

    def on_eof(self) -> None:
        self.transport.close("it has ended")

    def on_shut(self, reason: str) -> None:
        self.transport.release()
        self._group.on_end(self)


class ProcessGroup:
    """The children of a server, as their parent has them. Thread-safe.

    Args:
        timeout_s: the setting `process_timeout_s`.
        grace_s: how long the stop of a child may take.

    Attributes:
        failure: why the group has stopped the server; empty: it has not.
        loss: what a child has lost in the stop of the server; empty if none has lost values.
    """

    def __init__(
        self,
        size: int,
        server: ChildServer,
        launcher: Launcher,
        state: dict[str, Any],
        timeout_s: float,
        grace_s: float,
    ) -> None:
        self.failure = ""
        self.loss = ""
        self._launcher = launcher
        self._grace_s = grace_s
        self._restart = RollingRestart()
        self._wants_restart = False
        self._replaces_all = False
        self._size = size
        self._timeout_s = timeout_s
        self._server = server
        self._loop = EventLoop("libevrpc-processes")
        self._commands = SerialThread("libevrpc-commands")
        self._pages = SerialThread("libevrpc-pages")
        self._child_ended = InterruptibleEvent()  # It is set again for each child.
        self._changed = threading.Condition()  # of all that follows
        self._state = state
        self._children: dict[int, _Child] = {}
        self._delays_s: dict[int, float] = {}
        self._totals = added([])  # of children that have ended
        self._reports = 0
        self._listings = 0
        self._was_ready = False
        self._started = False
        self._stopping = False
        self._saving_until_s = 0.0

    def start(self, interrupted: Callable[[], bool]) -> None:
        """Start the children; return once all listen, or `interrupted` returns True.

        Raises:
            ConfigError: one cannot start; the caller stops the others.
        """
        self._loop.start()
        for number in range(1, self._size + 1):
            self._loop.post(partial(self._start_child, number))
        self._loop.post(self._check_children)
        with self._changed:
            while not (self.failure or len(self.addresses()) == self._size or interrupted()):
                self._changed.wait(_CHECK_S)
            if self.failure:
                raise ConfigError(self.failure)
            self._started = True

    def addresses(self) -> tuple[str, ...]:
        """Return the own address of each child that listens."""
        with self._changed:
            children = (self._children[number] for number in sorted(self._children))
            return tuple(child.address for child in children if child.address)

    def services(self) -> list[str]:
        """Return the services that the children have reported."""
        with self._changed:
            methods = (name for each in self._children.values() for name in each.figures.methods)
            return list(dict.fromkeys(service for service, _ in methods))

    def why_not_ready(self) -> str:
        """Return why no child is ready, by their last reports; empty if one is."""
        with self._changed:
            heard = (each for each in self._children.values() if each.address)
            states = {each.figures.state for each in heard if not each.is_exiting}
            if not (self._started and states):
                return "starting"
        if "SERVING" in states:
            return ""
        if "DRAINING" in states:
            return "drained"
        return NOT_REGISTERED if "REGISTERING" in states else "not ready"

    def restart(self) -> None:
        """Have the children replaced one by one. A signal handler may call it."""
        self._wants_restart = True

    def update(self, state: dict[str, Any]) -> None:
        """Send a change to the present children, and keep it for their replacements."""
        with self._changed:
            self._state = state
            self._send("state", self._state_for_children())

    def _state_for_children(self) -> dict[str, Any]:
        """Return the server's state, with whether any child has been ready so far.

        From then on no child awaits its registry. Otherwise, children that are replaced during an
        outage of the registry would make the server unready.
        """
        # After a rollback, children of 0.5.0 list the calls of all processes only with these.
        abilities = {"gathers_running": True, "filters_running": True}
        return self._state | {"was_ready": self._was_ready} | abilities

    def figures(self, with_families: bool = False) -> Figures:
        """Return the sum over all children so far; a silent one counts with its last report.

        Args:
            with_families: ask for the metrics that the program has added, too.
        """
        with self._changed:
            self._reports += 1
            number = self._reports
            self._send("report", number, with_families)
            listening = (self._children[each] for each in sorted(self._children))
            asked = [each for each in listening if each.is_responsive]
            self._changed.wait_for(
                lambda: all(each.has_answered(number, with_families) for each in asked), REPORT_S
            )
            children = [self._children[each] for each in sorted(self._children)]
            rows = [each.row(number) for each in children]
            shown = (
                replace(each.figures, state=row.state)
                for each, row in zip(children, rows, strict=True)
            )
            total = added([self._totals, *shown])
            families = joined_families({each.number: each.families for each in children})
        return replace(total, families=families if with_families else (), processes=rows)

    def stop(self, drain_s: float, abort: InterruptibleEvent) -> None:
        """Drain all children together, until `abort` is set; kill those that do not end. Once."""
        with self._changed:
            self._stopping = True
            self._loop.post(self._launcher.release)
            self._send("stop", drain_s)
            until_s = monotonic_s() + drain_s + self._server.exit_s
            while self._has_starting_child() and not abort.is_set() and monotonic_s() < until_s:
                for child in self._children.values():
                    if child.in_hooks:  # it reads no message before they return
                        self._launcher.terminate(child.pid)
                self._changed.wait(_CHECK_S)
        events = [abort, self._child_ended]
        while not wait_until(lambda: abort.is_set() or not self._children, events, until_s):
            if (until_s := self._saving_until_s) <= monotonic_s():
                break
        with self._changed:
            self._send("abort")
            self._changed.wait_for(lambda: not self._children, _ABORT_S)
            for child in self._children.values():
                log.warning("killing process %d pid=%d: it has not ended", child.number, child.pid)
                child.transport.close("it has not ended")
        self._loop.stop()
        self._launcher.close()

    def _has_starting_child(self) -> bool:
        return any(not child.address for child in self._children.values())

    def abandon(self) -> None:
        """Leave the children to the parent. In a process that the program has forked."""
        self._loop.abandon()
        self._launcher.abandon()
        for child in self._children.values():
            child.transport.abandon()

    def _send(self, *message: object) -> None:
        for child in self._children.values():
            child.send(*message)

    # -- loop thread --------------------------------------------------------------------

    def _start_child(self, number: int) -> None:
        with self._changed:
            if self._stopping:
                return
            try:
                pid, sock = self._launcher.start(number)
            except ConnectionError as exc:
                self.failure = f"process {number} cannot be started: {exc}"
                log.error("stopping: %s", self.failure)
                self._stop_server(None)
                return
            except OSError as exc:
                self._replace(number, f"process {number} cannot be started: {exc.strerror}")
                return
            sock.setblocking(False)
            transport = Transport(
                sock,
                self._loop,
                peer=f"process {number}",
                unsent_bytes_max=_UNSENT_BYTES_MAX,
                unsent_pause_bytes=_UNSENT_BYTES_MAX,
            )
            child = _Child(self, number, pid, transport)
            self._children[number] = child
            child.reported = self._reports
            transport.start(child)
            child.send("state", self._state_for_children())

    def on_message(self, child: _Child, message: tuple[Any, ...]) -> None:
        """Take a message of a child."""
        with self._changed:
            child.silent_s = 0.0
            child.times_when_silent = {}
            match message:
                case "ready", address:
                    child.address = address
                    child.ready_s = monotonic_s()
                    log.info("process %d pid=%d listens on %s", child.number, child.pid, address)
                case "error", text:
                    child.error = text
                case "loss", text:
                    child.loss = text
                case "hooks", running:
                    child.in_hooks = running
                case ["exiting"]:
                    child.is_exiting = True
                case ["saving"]:
                    self._saving_until_s = monotonic_s() + self._server.exit_s
                case "stuck", count:
                    child.counters["stuck"] = count
                case "counters", counters:
                    child.counters.update(counters)
                case "running", number, rows:
                    child.running = number, rows
                case "gather_running", number, *filters:
                    self._pages.run(partial(self._gather_running, child, number, *filters))
                case "too_large", text if not child.is_leaving:
                    log.warning(
                        "process %d pid=%d will be replaced: %s", child.number, child.pid, text
                    )
                    self._restart.add(child.number, child.pid)
                case "figures", number, fields:
                    child.reported = max(child.reported, number)
                    child.figures = Figures.unpacked(fields, child.counters)
                    self._was_ready |= child.figures.state == "SERVING"
                    if self._was_ready and child.figures.state == "REGISTERING":
                        child.send("state", self._state_for_children())
                case "families", number, families:
                    child.families_reported = number
                    child.families = [Family(*each) for each in families]
                case "gather", number, with_families:
                    self._pages.run(partial(self._gather, child, number, with_families))
                case "stopping", drain_s:
                    self._stop_server(drain_s)
                case "steer", number, request, who:
                    self._commands.run(partial(self._steer, child, number, request, who))
            self._changed.notify_all()

    def _steer(self, child: _Child, number: int, request: bytes, who: str) -> None:
        """Carry out a command that a child has received. On a thread that may block."""
        outcome = outcome_of(self._server.steering.steer, SteerRequest.FromString(request), who)
        if isinstance(outcome, RpcError):
            child.send("answer", number, int(outcome.code), outcome.text)
        else:
            child.send("answer", number, 0, outcome.SerializeToString())

    def _gather(self, child: _Child, number: int, with_families: bool) -> None:
        """Send a child the figures for a page of the common port. On a thread that may block."""
        figures = self.figures(with_families)
        for message in figures.messages_ahead():
            child.send(*message)
        child.answer(number, figures.packed())

    def _gather_running(self, child: _Child, number: int, *filters: str) -> None:
        """Send a child the running calls of all that answer in time. On a thread that may block."""
        with self._changed:
            self._listings += 1
            listing = self._listings
            asked = [each for _, each in sorted(self._children.items()) if each.is_responsive]
            for each in asked:
                each.send("list_running", listing, *filters)
            self._changed.wait_for(lambda: all(e.running[0] == listing for e in asked), REPORT_S)
            rows = [row for each in asked if each.running[0] == listing for row in each.running[1]]
        child.answer(number, rows)

    def _check_children(self) -> None:
        with self._changed:
            if self._stopping:
                return
            for child in list(self._children.values()):
                self._check_silence(child)
                if child.is_leaving and child.in_hooks:  # it reads no message before they return
                    self._launcher.terminate(child.pid)
            if self._started:
                self._advance_restart()
        self._loop.call_at(monotonic_s() + _TURN_S, self._check_children)

    def _check_silence(self, child: _Child) -> None:
        """Kill a child that is frozen. Under the lock.

        Silence is counted in turns of this loop: if all processes were frozen, as by Ctrl-Z or the
        pause of a container, the clock would show a long one for every child.
        """
        must_end = child.is_exiting or (child.is_leaving and child.in_hooks)
        if child.in_hooks and not must_end:  # a hook may load a model for minutes
            return
        child.silent_s += _TURN_S
        if child.silent_s < _SILENT_S:
            return
        times = self._launcher.thread_times(child.pid)
        before = child.times_when_silent or times
        child.times_when_silent = before
        busiest_s = max((times[key] - before.get(key, 0.0) for key in times), default=0.0)
        timeout_s = self._timeout_s if child.address else _START_S
        if must_end:
            timeout_s = self._grace_s + _ABORT_S
        if is_frozen(child.silent_s, busiest_s, timeout_s):
            child.error = f"pid={child.pid} is frozen: silent for {child.silent_s:.0f} s"
            child.transport.close("it is frozen")

    def _advance_restart(self) -> None:
        """Stop the next child of a restart, if the previous one is replaced. Under the lock."""
        if not (self._wants_restart or self._restart.is_running):
            return
        now_s = monotonic_s()
        states = {number: each.state(now_s) for number, each in self._children.items()}
        if self._wants_restart:
            self._wants_restart = False
            self._replaces_all = True
            self._restart.begin(states)
            if self._launcher.loads_new_code:
                log.info("replacing the processes one by one")
            else:
                log.warning("replacing the processes one by one; %s", _SAME_CODE)
        if (number := self._restart.next_to_stop(states)) is not None:
            child = self._children[number]
            child.is_leaving = True
            child.send("stop", None)
        elif self._replaces_all and not self._restart.is_running:
            self._replaces_all = False
            log.info("all processes are replaced")

    def on_end(self, child: _Child) -> None:
        """Keep the counters of a child that has ended, and replace it."""
        how = self._launcher.end(child.pid)
        self._server.ended(child.number)
        with self._changed:
            del self._children[child.number]
            if self._stopping and child.loss:
                self.loss = f"{child.loss} in process {child.number}"
            self._child_ended.set()
            self._totals = added([self._totals, child.figures.ended()])
            self._changed.notify_all()
            drained = child.address and how == "exit status 0" and not child.error
            if drained or monotonic_s() - child.started_s >= _REPLACE_S_MAX:
                self._delays_s.pop(child.number, None)
            reason = child.error or f"pid={child.pid} has ended with {how}"
            if child.is_leaving and drained:
                self._loop.post(partial(self._start_child, child.number))
            elif not self._stopping:
                self._replace(child.number, f"process {child.number}: {reason}")

    def _replace(self, number: int, reason: str) -> None:
        """Start another child after a delay; during the start, fail instead. Under the lock."""
        if not self._started:
            self.failure = self.failure or reason
            self._changed.notify_all()
            return
        delay_s = self._delays_s.get(number, _REPLACE_S_MIN)
        self._delays_s[number] = min(2.0 * delay_s, _REPLACE_S_MAX)
        log.warning("%s; starting another in %g s", reason, delay_s)
        self._loop.call_at(monotonic_s() + delay_s, partial(self._start_child, number))

    def _stop_server(self, drain_s: float | None) -> None:
        """Stop the whole server, on a thread that may wait for this loop. Under the lock."""
        self._stopping = True
        self._changed.notify_all()
        self._server.stop_aside(drain_s)
