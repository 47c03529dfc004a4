"""The reporter: receives the counts of agents on one loop, and stores them on writer threads."""

import secrets
import threading
from collections import Counter
from contextlib import ExitStack
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Unpack

from libevrpc.clock import monotonic_s, unix_s
from libevrpc.config.lars_settings import ReporterSettings
from libevrpc.config.loading import load_settings
from libevrpc.errors import StatusCode
from libevrpc.gen import lars_pb2
from libevrpc.lars.alerts import Alerts
from libevrpc.lars.database import Database, DatabaseError
from libevrpc.lars.reactor import Connection, TcpServer
from libevrpc.lars.service import Service, start_thread
from libevrpc.observe.failures import get_logger
from libevrpc.protocols.lars import codec
from libevrpc.protocols.lars.codec import CallCounts

if TYPE_CHECKING:
    from libevrpc.gen.arguments import ReporterArguments

log = get_logger(__name__)

BATCH_ROWS_MAX = 5000
PRUNE_EVERY_S = 60.0


class _Queue:
    """The rows of one writer: one for each module, host and caller.

    Attributes:
        batch, batch_id: rows that are being written. They are repeated under the same id until the
            database has them, which stores each id once.
    """

    def __init__(self, rows_max: int) -> None:
        self.batch: list[CallCounts] = []
        self.batch_id = ""
        self._rows_max = rows_max
        self._lock = threading.Lock()
        self._rows: dict[tuple[int, ...], CallCounts] = {}

    def __len__(self) -> int:
        with self._lock:
            return len(self._rows) + len(self.batch)

    def add(self, row: CallCounts) -> bool:
        """Merge a row with the one that waits; return False if there is no room. Any thread."""
        key = row.key
        with self._lock:
            old = self._rows.get(key)
            if old is None and len(self._rows) >= self._rows_max:
                return False
            if old is not None and row.incremental:
                successes, errors = old.succ_cnt + row.succ_cnt, old.err_cnt + row.err_cnt
                row = row._replace(succ_cnt=successes, err_cnt=errors, incremental=old.incremental)
            self._rows[key] = row
            return True

    def next_batch(self) -> list[CallCounts]:
        """Return the batch that is not written yet, else a new one. Writer thread."""
        if not self.batch:
            with self._lock:
                # Sorted, so that several reporters lock the rows in one order.
                keys = sorted(islice(self._rows, BATCH_ROWS_MAX))
                self.batch = [self._rows.pop(key) for key in keys]
            self.batch_id = secrets.token_hex(16)
        return self.batch

    def take_all(self) -> list[CallCounts]:
        """Remove all rows and return them. Any thread."""
        with self._lock:
            rows, self._rows, self.batch = [*self.batch, *self._rows.values()], {}, []
        return rows


class Reporter(Service):
    """Stores the reports of agents, and logs modules that exceed a threshold.

    Args:
        listen: the listen address; `127.0.0.1:7779` by default.
        config: the path of an ini file. `config/reporter.ini` lists every setting.
        **settings: any other setting of that file.

    Attributes:
        settings: the settings in effect.

    Raises:
        ConfigError: a setting is invalid, or a library is missing.
    """

    def __init__(
        self,
        listen: str | None = None,
        *,
        config: str | Path | None = None,
        **settings: "Unpack[ReporterArguments]",
    ) -> None:
        super().__init__()
        arguments = {"listen": listen, **settings}
        self.settings = own = load_settings(ReporterSettings, config=config, arguments=arguments)
        with own.located("listen"):
            self._alerts = Alerts(own)
            self._database = Database(own.database)
            self._server = TcpServer(own.listen, security=own.security, counters=self.counters)
        self._server.add_handler(codec.REPORT_STATUS, self._on_report)
        self._queues = [_Queue(own.queue_max) for _ in range(own.writers)]
        self._received_all = threading.Event()

    def statistics(self) -> Counter[str]:
        """Return the counters by name. A missing counter reads as 0. It is thread-safe."""
        return self._server.statistics() + Counter(queued_rows=sum(map(len, self._queues)))

    def _open_resources_(self, resources: ExitStack) -> None:
        """See `Service`."""
        resources.callback(self._database.close)
        resources.callback(self._count_unwritten)
        for queue in self._queues:
            start_thread(resources, "libevrpc-reporter-sql", partial(self._write, queue))
        resources.callback(self._received_all.set)
        with self.settings.located("listen"):
            self.address = resources.enter_context(self._server).address
        self._server._loops_[0].post(self._end_window)
        log.info("reports go to %s", self._database.name)

    def _count_unwritten(self) -> None:
        for queue in self._queues:
            if rows := queue.take_all():
                self._lose(
                    "unwritten_rows", "the database did not confirm them before the stop", rows
                )

    def _lose(self, kind: str, text: str, rows: list[CallCounts]) -> None:
        self.counters.add("lost_calls", sum(row.succ_cnt + row.err_cnt for row in rows))
        self.counters.fault(kind, text, len(rows))

    # -- the loop -----------------------------------------------------------------------

    def _on_report(self, connection: Connection, body: bytes) -> None:
        report = lars_pb2.ReportStatusRequest.FromString(body)
        modid, cmdid = module = report.modid, report.cmdid
        if min(module) < 0:
            self.counters.fault("bad_module", f"module {modid}.{cmdid} from {connection.address}")
            return
        rows = codec.decode_counts(report)
        if left_out := len(report.results) - len(rows):
            self.counters.fault("bad_host", f"in a report from {connection.address}", left_out)
        # One writer has all rows of a module, so they are stored in their order.
        queue = self._queues[codec.murmur_hash(b"%d.%d" % module) % len(self._queues)]
        if lost := [row for row in rows if not queue.add(row)]:
            self._lose("dropped_rows", "the queue of a writer is full; see queue_max", lost)
        self._alerts.add_report(module, rows)

    def _end_window(self) -> None:
        for line in self._alerts.end_window():
            log.warning("alert: %s", line)
            self.counters.add("alerts")
        loop = self._server._loops_[0]
        loop.call_at(loop.now_s + self.settings.alert_window_s, self._end_window)

    # -- the writers --------------------------------------------------------------------

    def _write(self, queue: _Queue) -> None:
        last, failing, prune_at_s = False, False, 0.0
        while not last:
            last = self._received_all.wait(self.settings.flush_s)
            try:
                left = len(queue)
                while left > 0 and (batch := queue.next_batch()):
                    self._store(queue.batch_id, batch)
                    left, queue.batch = left - len(batch), []
                if queue is self._queues[0] and monotonic_s() >= prune_at_s and not last:
                    self._database.prune_history(unix_s() - int(self.settings.history_s))
                    prune_at_s = monotonic_s() + PRUNE_EVERY_S
                if failing:
                    log.info("database %s answers again", self._database.name)
                failing = False
            except DatabaseError as exc:
                self.counters.add("database_errors")
                if not failing:
                    log.warning("%s; reports wait in the queue", exc.text)
                failing = True

    def _store(self, batch_id: str, batch: list[CallCounts]) -> None:
        try:
            self._database.store_counts(batch_id, batch)
        except DatabaseError as exc:
            if exc.code is not StatusCode.INVALID_ARGUMENT:
                raise
            self._lose("refused_rows", exc.text, batch)  # repeating it would block the queue
        else:
            self.counters.add("written_rows", len(batch))
