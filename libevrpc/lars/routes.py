"""The route service: answers agents from memory, and pushes each change to its subscribers.

Routes have several sources, the database and any registries. Each has a thread that builds a new
table and swaps it in, so that no loop ever waits for a source.
"""

import threading
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Unpack

from libevrpc.clock import monotonic_s
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.lars_settings import RoutesSettings
from libevrpc.config.loading import load_settings
from libevrpc.gen import lars_pb2
from libevrpc.lars.database import Database, DatabaseError
from libevrpc.lars.reactor import Connection, TcpServer
from libevrpc.lars.service import Service, start_thread
from libevrpc.lars.tagged import TaggedServers
from libevrpc.observe.failures import get_logger
from libevrpc.protocols.lars import codec
from libevrpc.protocols.lars.codec import Module, Route
from libevrpc.registry.targets import parse_targets

if TYPE_CHECKING:
    from libevrpc.gen.arguments import RoutesArguments

log = get_logger(__name__)

REGISTRY_CHECK_S = 0.05
"""How often the lists of a registry are compared with the last ones, in memory."""
VERSION_STEP_S = 1.0
"""Operators write the time in seconds as version: a further change may have the same one."""
PUSHES_PER_TURN = 100
"""Modules that a loop pushes before it answers requests again."""
STATUS_DELAYS_S = (5.0, 60.0)
"""When a host that has left is deleted in the status: after the last reports about it are stored,
and again for late ones."""
ABSENCE_DELAYS_S = (3600.0,)
"""The same for a host that will probably be back, and then keeps its counts: it has left a
registry, as in a restart, or the whole table is empty, as during an import."""
DEPARTED_MAX = 10_000
"""Hosts that wait for that deletion; further ones stay in the status."""


class RouteService(Service):
    """Serves routes from a database and from registries to agents.

    Args:
        listen: the listen address; `127.0.0.1:7778` by default.
        config: the path of an ini file. `config/routes.ini` lists every setting.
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
        **settings: "Unpack[RoutesArguments]",
    ) -> None:
        super().__init__()
        arguments = {"listen": listen, **settings}
        self.settings = own = load_settings(RoutesSettings, config=config, arguments=arguments)
        token = {"token_file": own.token_file or None}
        client = load_settings(ClientSettings, config=config, arguments=token)
        with own.located("registry"):
            self._registries = {
                target.text: TaggedServers(target, client, own.poll_s, self.counters)
                for target in (parse_targets(own.registry) if own.registry else ())
            }
        with own.located("listen"):
            self._database = Database(own.database)
            self._server = TcpServer(
                own.listen,
                threads=own.threads,
                on_open=lambda connection: setattr(connection, "data", set()),
                on_close=self._unsubscribe,
                security=own.security,
                counters=self.counters,
            )
        self._server.add_handler(codec.GET_ROUTE, self._on_get_route)
        self._lock = threading.Lock()
        self._tables: dict[str, dict[Module, Route]] = {}  # by source; replaced, never changed
        self._complete = threading.Event()
        self._deleted: set[Module] = set()  # from a source, while another one is missing
        self._departed: dict[tuple[Module, int], list[float]] = {}  # when its deletions are due
        self._subscribers: list[dict[Module, set[Connection]]] = [{} for _ in range(own.threads)]

    def statistics(self) -> Counter[str]:
        """Return the counters by name. A missing counter reads as 0. It is thread-safe."""
        modules = set[Module]().union(*self._tables.values())
        return self._server.statistics() + Counter(modules=len(modules))

    def _open_resources_(self, resources: ExitStack) -> None:
        """See `Service`."""
        resources.callback(self._database.close)
        start_thread(resources, "libevrpc-routes-sql", self._follow_database)
        for name, registry in self._registries.items():
            resources.callback(registry.close)
            registry.start()
            start_thread(resources, "libevrpc-routes-tags", partial(self._follow_registry, name))
        if not self._complete.wait(self.settings.start_wait_s):
            missing = {self._database.name, *self._registries} - self._tables.keys()
            log.warning("starting without the routes of %s", ", ".join(sorted(missing)))
        with self.settings.located("listen"):
            self.address = resources.enter_context(self._server).address
        log.info("routes are from %s", ", ".join((self._database.name, *self._registries)))

    # -- the threads of the sources -----------------------------------------------------

    def _follow_database(self) -> None:
        loaded: tuple[object, int] | None = None
        reload_at_s, bad_rows, failing = 0.0, 0, False
        while not self._stop_begun_.is_set():
            began_s = monotonic_s()
            try:
                stamp = self._database.stamp()
                if loaded is not None and stamp != loaded:
                    self._load_changed(loaded[1])
                if stamp != loaded or monotonic_s() >= reload_at_s:
                    span_s = self.settings.reload_s if stamp == loaded else VERSION_STEP_S
                    due_s = began_s + min(span_s, self.settings.reload_s)
                    table, bad = self._database.load_routes()
                    if bad > bad_rows:
                        text = "impossible ids, address or port; `libevrpc routes list` shows it"
                        self.counters.fault("bad_row", text, bad - bad_rows)
                    self._publish(self._database.name, table, deleted=bool(table))
                    self.counters.add("reloads")
                    loaded, reload_at_s, bad_rows = stamp, due_s, bad
                self._clean_status()
                if failing:
                    log.info("database %s answers again", self._database.name)
                failing = False
            except DatabaseError as exc:
                self.counters.add("database_errors")
                if not failing:
                    log.warning("%s; serving the last known routes", exc.text)
                failing = True
            self._stop_begun_.wait(began_s + self.settings.poll_s - monotonic_s())

    def _load_changed(self, after_id: int) -> None:
        """Publish the modules in RouteChange first: a large table takes long to load."""
        if changed := self._database.changed_modules(after_id):
            found, _ = self._database.load_routes(changed)
            table = self._tables[self._database.name].copy()
            for module in changed:
                table.pop(module, None)
            self._publish(self._database.name, table | found, deleted=True)

    def _clean_status(self) -> None:
        """Delete the status of hosts that have left, unless a source has them now."""
        now_s = monotonic_s()
        with self._lock:
            due = [key for key, times in self._departed.items() if times[0] <= now_s]
            for key in due:
                if later := self._departed.pop(key)[1:]:
                    self._departed[key] = later
        tables = self._tables.values()
        gone = [
            (module, host)
            for module, host in due
            if not any(host in table.get(module, ()) for table in tables)
        ]
        try:
            self._database.delete_status(gone)
        except DatabaseError as exc:  # an account that may only read still serves routes
            self.counters.fault("stale_status", exc.text, len(gone))

    def _note_departure(self, module: Module, host: int, deleted: bool) -> None:
        delays_s = STATUS_DELAYS_S if deleted else ABSENCE_DELAYS_S
        if len(self._departed) < DEPARTED_MAX:
            self._departed[module, host] = [monotonic_s() + each for each in delays_s]
        else:
            self.counters.fault("stale_status", f"more than {DEPARTED_MAX} hosts have left at once")

    def _follow_registry(self, name: str) -> None:
        reload_at_s = 0.0
        while not self._stop_begun_.wait(REGISTRY_CHECK_S):
            if due := monotonic_s() >= reload_at_s:
                reload_at_s = monotonic_s() + self.settings.reload_s
            table = self._registries[name].routes(resolve_again=due)
            if table is not None:
                self._publish(name, table)

    def _publish(self, source: str, table: dict[Module, Route], deleted: bool = False) -> None:
        """Replace a source's table and push the differences; `deleted`: hosts left on purpose."""
        with self._lock:
            old = self._tables.get(source, {})
            changed = [each for each in old | table if old.get(each) != table.get(each)]
            for module in changed:
                for host in set(old.get(module, ())).difference(table.get(module, ())):
                    self._note_departure(module, host, deleted)
            if not self._complete.is_set():
                self._deleted |= old.keys() - table.keys()
            self._tables = {**self._tables, source: table}
            if len(self._tables) > len(self._registries) and not self._complete.is_set():
                # Requests for modules without hosts have waited for this. The push comes before
                # the event, which starts the server: its first agents would get an answer twice.
                self._server.post(lambda loop: self._push(list(self._subscribers[loop]), loop))
                self._complete.set()
            elif changed:
                self._server.post(lambda loop: self._push(changed.copy(), loop))

    # -- the loops ----------------------------------------------------------------------

    def _on_get_route(self, connection: Connection, body: bytes) -> None:
        request = lars_pb2.GetRouteRequest.FromString(body)
        module, subscribed = (request.modid, request.cmdid), connection.data
        if module not in subscribed and len(subscribed) >= self.settings.subscriptions_max:
            self.counters.fault("too_many_modules", f"{connection.address}; see subscriptions_max")
            connection.close()  # an agent connects again, without the modules that it has dropped
            return
        subscribed.add(module)
        self._subscribers[connection.loop].setdefault(module, set()).add(connection)
        self._send_route(module, (connection,))

    def _unsubscribe(self, connection: Connection) -> None:
        subscribers = self._subscribers[connection.loop]
        for module in connection.data:
            subscribers[module].remove(connection)
            if not subscribers[module]:
                del subscribers[module]

    def _push(self, modules: list[Module], loop: int) -> None:
        for _ in range(min(PUSHES_PER_TURN, len(modules))):
            module = modules.pop()
            if connections := self._subscribers[loop].get(module):
                self._send_route(module, connections)
                self.counters.add("pushes", len(connections))
        if modules:
            self._server.post(partial(self._push, modules), loop)

    def _send_route(self, module: Module, connections: Iterable[Connection]) -> None:
        tables = self._tables
        hosts = sorted({host for table in tables.values() for host in table.get(module, ())})
        if not hosts and len(tables) <= len(self._registries) and module not in self._deleted:
            return  # the missing source may have hosts, and agents would delete them
        if len(hosts) > codec.HOSTS_MAX:
            text = f"only {codec.HOSTS_MAX} of module {module[0]}.{module[1]} are served"
            self.counters.fault("too_many_hosts", text)
        body = codec.encode_route(module, hosts[: codec.HOSTS_MAX])
        for connection in connections:
            connection.send(codec.ROUTE, body)
