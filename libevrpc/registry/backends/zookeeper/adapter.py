"""The `zk://` registry: how servers are written in ZooKeeper's tree, and the sessions that do it.

A target is ``zk://h:p,h:p[/pkg.Service]?...`` with the options ``layout``, ``root``, ``expiry``
(seconds until the nodes of a dead process vanish) and ``auth_file`` (a file with ``user:password``:
all can read our nodes then, and only clients with these credentials can change them). It also
takes the options of `registry/tls.py`.

Our layout (``layout=libevrpc``, root ``/libevrpc``) has a node for each server under each service,
so any number of servers can offer a service::

    /libevrpc/echo.EchoService/10.0.0.7:9998    ephemeral, JSON record (see `record.py`)

mprpc's layout (``layout=mprpc``, root ``/``) has one node per method, so one provider each, and
service names without their protobuf package::

    /UserServiceRpc                             persistent, no data
    /UserServiceRpc/Login                       ephemeral, ASCII ``ip:port``

A client of ``UserServiceRpc`` gets the providers of all its methods, a client of
``UserServiceRpc/Login`` only the provider of that method. In our layout both get the same servers.

**Whose node it is.** A node that exists already is replaced only if an earlier process of this
server left it: it has our address, and it is older than our announcement. Any other node is left
alone. Then this server is on standby: it watches the node, and creates its own when that one is
gone. This is usual in mprpc's layout, where a second provider of a method waits for the first.
"""

import contextlib
import ipaddress
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol
from urllib.parse import quote, unquote

from libevrpc.clock import monotonic_s
from libevrpc.config.client_settings import ClientSettings
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import Endpoint, parse_endpoint
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import counted, one_line
from libevrpc.registry.announcement import Announcement
from libevrpc.registry.announcer import SessionRegistrar
from libevrpc.registry.backends.zookeeper.session import (
    Node,
    SessionOptions,
    SharedSession,
    acquire_session,
    credentials_of,
    release_session,
)
from libevrpc.registry.record import decode_record, encode_record, endpoint_of
from libevrpc.registry.session import EntryRefusedError, RegistryError, RetryDelay, attempt_all
from libevrpc.registry.state_file import state_folder
from libevrpc.registry.targets import Target
from libevrpc.registry.tls import RegistryTls, tls_of
from libevrpc.registry.watcher import ENDPOINTS_MAX, SessionResolver

if TYPE_CHECKING:
    from libevrpc.config.server_settings import ServerSettings

log = get_logger(__name__)

NODES_MAX = 10_000
"""Most nodes of one server."""
ADDRESS_BYTES_MAX = 1024
"""A longer value is no address."""
EXPIRY_S = 10.0
"""The session's time-out if the target sets none. The ensemble limits it to 2..20 of its ticks."""
EXPIRY_MIN_S = 0.5
EXPIRY_MAX_S = 600.0
WRITE_TRIES_MAX = 5
"""Tries to write a node that another client changes at the same time."""
OWN_SESSIONS_MAX = 16
"""Earlier sessions that are remembered to recognise our own nodes."""
STANDBY_NAMED_MAX = 3
"""Most nodes of other servers that one line of the log names."""
WARNED_MAX = 1000
"""Most unreadable nodes that get a warning of their own."""

_NAME_KEPT = "!$&'()*+,:;=@[]"
"""What stays unescaped in a node's name, besides letters, digits and ``_.-~``."""


# -- layouts: pure ----------------------------------------------------------------------


class Location(NamedTuple):
    """Where the servers of a service are found.

    Attributes:
        folder: the node whose children are servers.
        child: the only child that counts; empty: all do.
    """

    folder: str
    child: str = ""


class Layout(Protocol):
    """Which nodes a server has, and what they mean to a client."""

    def nodes(self, announcement: Announcement) -> dict[str, bytes]:
        """Return the ephemeral nodes of a server: path -> value.

        Raises:
            RegistryError: this layout cannot express the announcement.
        """
        ...

    def location(self, service: str) -> Location:
        """Return where the servers of ``pkg.Service`` or ``pkg.Service/Method`` are."""
        ...

    def endpoint(self, value: bytes) -> Endpoint:
        """Return the server in a node's value.

        Raises:
            RegistryError: the value is unreadable.
        """
        ...

    def same_server(self, found: bytes, own: bytes) -> bool:
        """Return whether a node at one of our paths has our address."""
        ...


class OwnLayout:
    """Our layout. See `Layout`.

    Args:
        root: the node above the services; empty: none.
    """

    def __init__(self, root: str = "/libevrpc") -> None:
        self._root = root

    def nodes(self, announcement: Announcement) -> dict[str, bytes]:
        """See `Layout.nodes`."""
        record = encode_record(announcement)
        name = escaped(announcement.address)
        paths = [f"{self._root}/{escaped(service)}/{name}" for service in announcement.services]
        return _limited(dict.fromkeys(paths, record), announcement)

    def location(self, service: str) -> Location:
        """See `Layout.location`."""
        return Location(f"{self._root}/{escaped(service.partition('/')[0])}")

    def endpoint(self, value: bytes) -> Endpoint:
        """See `Layout.endpoint`."""
        return endpoint_of(decode_record(value))

    def same_server(self, found: bytes, own: bytes) -> bool:
        """See `Layout.same_server`: the address is part of the path."""
        return True


class MprpcLayout:
    """mprpc's layout. See `Layout`.

    Args:
        root: the node above the services; empty, as in mprpc itself: none.
    """

    def __init__(self, root: str = "") -> None:
        self._root = root

    def nodes(self, announcement: Announcement) -> dict[str, bytes]:
        """See `Layout.nodes`."""
        value = _ipv4_address(announcement.address)
        return _limited({self._path(each): value for each in announcement.methods}, announcement)

    def _path(self, method: str) -> str:
        service, _, name = method.rpartition("/")
        return f"{self.location(service).folder}/{escaped(name)}"

    def location(self, service: str) -> Location:
        """See `Layout.location`."""
        name, _, method = service.partition("/")
        folder = f"{self._root}/{escaped(name.rpartition('.')[2])}"
        return Location(folder, escaped(method) if method else "")

    def endpoint(self, value: bytes) -> Endpoint:
        """See `Layout.endpoint`."""
        if len(value) > ADDRESS_BYTES_MAX:
            raise RegistryError(f"a value of {len(value)} bytes is no address; mprpc has ip:port")
        try:
            return parse_endpoint(value.decode("ascii"))
        except (ConfigError, UnicodeDecodeError) as exc:
            raise RegistryError(f"no address of mprpc (ip:port): {exc}") from None

    def same_server(self, found: bytes, own: bytes) -> bool:
        """See `Layout.same_server`."""
        return found == own


def escaped(name: str) -> str:
    """Return `name` as the name of one node: percent-encoded where ZooKeeper needs it.

    Raises:
        RegistryError: it is empty.
    """
    if not name:
        raise RegistryError("an empty name cannot be a node of ZooKeeper")
    if name in (".", "..", "zookeeper"):  # steps of a path, and ZooKeeper's own node
        return f"%{ord(name[0]):02X}{name[1:]}"
    return quote(name, safe=_NAME_KEPT, errors="surrogatepass")


def _limited(nodes: dict[str, bytes], announcement: Announcement) -> dict[str, bytes]:
    if len(nodes) > NODES_MAX:
        raise RegistryError(
            f"{announcement.address} would need {len(nodes)} nodes, at most {NODES_MAX}"
        )
    return nodes


def _ipv4_address(address: str) -> bytes:
    """Return `address` as mprpc writes it.

    Raises:
        RegistryError: it is not ``a.b.c.d:port``, which is all that mprpc's consumers can read.
    """
    try:
        endpoint = parse_endpoint(address)
        ipaddress.IPv4Address(endpoint.host)
    except ConfigError, ValueError:
        raise RegistryError(
            f"layout mprpc cannot express {address}: its consumers need an IPv4 address; set"
            " advertise = a.b.c.d:port"
        ) from None
    return endpoint.address.encode("ascii")


def layout_of(target: Target) -> Layout:
    """Return the layout that a ``zk://`` target asks for."""
    if target.query.get("layout") == "mprpc":
        return MprpcLayout(target.query.get("root", ""))
    return OwnLayout(target.query.get("root", "/libevrpc"))


def options_of(target: Target, tls: RegistryTls | None = None) -> SessionOptions:
    """Return the session options of a ``zk://`` target.

    Raises:
        ConfigError: an address is a path, or ZooKeeper cannot have such a time-out.
    """
    for each in target.endpoints:
        if each.path:
            raise ConfigError(f"target {target.text!r}: {each.address} is no server of ZooKeeper")
    expiry_s = target.seconds("expiry", EXPIRY_S)
    if not EXPIRY_MIN_S <= expiry_s <= EXPIRY_MAX_S:
        raise ConfigError(
            f"target {target.text!r}: expiry = {expiry_s:g}: must be in"
            f" {EXPIRY_MIN_S:g}..{EXPIRY_MAX_S:g} seconds"
        )
    hosts = ",".join(each.address for each in target.endpoints)
    return SessionOptions(hosts, expiry_s, target.query.get("auth_file", ""), tls)


# -- sessions ---------------------------------------------------------------------------


def _connect(
    session: SharedSession, retry_delay: RetryDelay, interrupted: Callable[[], bool]
) -> None:
    """Wait until the session is connected; its listeners wake `retry_delay` at each change.

    Raises:
        RegistryError: it was not in time, or `interrupted` returned True.
    """
    with contextlib.suppress(RegistryError):
        session.ready(0.0)  # replaces a client that has ended
    until_s = monotonic_s() + session.grace_s
    while not session.connected and not interrupted() and until_s > monotonic_s():
        retry_delay.wait(until_s - monotonic_s())
    session.ready(0.0)


class ZooKeeperAnnounceSession:
    """Keeps the nodes of one server. See `AnnounceSession`.

    Args:
        target: ``zk://``.
        tls: secures each connection; None: plaintext.
    """

    def __init__(self, target: Target, tls: RegistryTls | None = None) -> None:
        self._options = options_of(target, tls)
        self._layout = layout_of(target)
        self._shared: SharedSession | None = None
        self._retry_delay = RetryDelay()
        self._wanted: dict[str, bytes] = {}
        """The nodes that this server should have."""
        self._written: dict[str, bytes] = {}
        """Nodes that may be ours, with the value written last."""
        self._standby: dict[str, bytes] = {}
        """Nodes of other servers that we wait to replace, with their values."""
        self._changed: dict[str, None] = {}
        """Nodes to check again. kazoo's threads add, our thread removes."""
        self._all_changed = False
        self._woken = False
        self._losses = 0
        """`SharedSession.losses` when all nodes were last checked."""
        self._started_at = 0
        """The last transaction before our announcement: older nodes may be left from before it."""
        self._own_sessions: list[int] = []

    def open(self) -> None:
        """See `AnnounceSession.open`."""
        self._shared = acquire_session(self._options, self._on_change)
        _connect(self._shared, self._retry_delay, lambda: self._woken)
        self._shared.sync("/")
        self._losses, self._started_at = self._shared.losses, self._shared.last_transaction

    def put(self, announcement: Announcement) -> None:
        """See `AnnounceSession.put`."""
        self._wanted = self._layout.nodes(announcement)
        for path in [each for each in self._standby if each not in self._wanted]:
            del self._standby[path]
        unwanted = [each for each in self._written if each not in self._wanted]
        attempt_all([partial(self._delete, unwanted), self._check_all])

    def heartbeat(self, wait_s: float) -> None:
        """See `AnnounceSession.heartbeat`. kazoo keeps the session alive; this checks the nodes."""
        session = self._session()
        self._retry_delay.wait(wait_s if session.connected else min(wait_s, session.grace_s))
        session.require_connection()
        if not session.connected:
            return  # a short interruption; all nodes are checked after it
        if self._all_changed or session.losses != self._losses:
            self._check_all()
        while self._changed:
            path, _ = self._changed.popitem()  # atomic: kazoo's threads add more meanwhile
            try:
                self._write(path)
            except RegistryError:
                self._changed[path] = None
                raise

    def standby_for(self) -> str:
        """See `AnnounceSession.standby_for`."""
        found = [
            f"{path} is {one_line(value[:64].decode('latin'))}"
            for path, value in self._standby.items()
        ]
        if not found:
            return ""
        more = len(found) - STANDBY_NAMED_MAX
        named = ", ".join(found[:STANDBY_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
        nodes = counted(len(self._wanted), "node belongs", "nodes belong")
        return f"{len(found)} of {nodes} to other servers: {named}"

    def remove(self) -> None:
        """See `AnnounceSession.remove`."""
        self._wanted = {}
        self._standby.clear()
        self._delete(list(self._written))

    def close(self) -> None:
        """See `AnnounceSession.close`.

        If other users keep the session alive, our nodes would stay: they are deleted. If that
        fails, the session is replaced for all its users, which ends the old one with our nodes.
        """
        session = self._shared
        if session is None:
            return
        try:
            if self._written and session.shared:
                self.remove()  # before we release it: until then no other user can end it
        except RegistryError as exc:
            log.debug("replacing the session to delete its nodes: %s", exc)
            session.renew()
        finally:
            self._shared = None
            release_session(session, self._on_change)

    def wake(self) -> None:
        """See `AnnounceSession.wake`."""
        self._woken = True
        self._retry_delay.wake()

    # -- inside -------------------------------------------------------------------------

    def _on_change(self, path: str | None) -> None:
        """See `Listener`."""
        if path is None:
            self._all_changed = True
        elif path in self._wanted:
            self._changed[path] = None
        else:
            return
        self._retry_delay.wake()

    def _session(self) -> SharedSession:
        assert self._shared is not None
        return self._shared

    def _check_all(self) -> None:
        """Create missing nodes, then check and watch all; unchanged ones cost two requests each."""
        session = self._session()
        if session.losses != self._losses:
            log.info("the session of ZooKeeper was lost; announcing again")
            # After a loss of data, transactions start over, and every new node would seem old.
            self._losses, self._started_at = session.losses, 0
        self._all_changed = False
        self._changed.clear()
        wanted = self._wanted
        known = {**self._written, **self._standby}
        fresh = {path: value for path, value in wanted.items() if path not in known}
        try:
            self._written.update(fresh)  # first: they may be created without an answer
            session.create_all(fresh)
            nodes = dict(session.read_all(list(wanted)))
            self._note_session(session.id)
            for path, node in nodes.items():
                ours = node is not None and node.owner == session.id
                if not ours or node is None or node.value != wanted[path]:
                    self._write(path)
                else:
                    self._standby.pop(path, None)
        except RegistryError as exc:
            self._all_changed = True
            if not isinstance(exc, EntryRefusedError):
                raise
            attempt_all(partial(self._write, path) for path in wanted)

    def _write(self, path: str) -> None:
        """Create or change a wanted node, unless it belongs to another server."""
        session, value = self._session(), self._wanted.get(path)
        if value is None:
            return
        for _ in range(WRITE_TRIES_MAX):
            node = session.read(path, watch=True)
            self._note_session(session.id)
            if node is not None and not self._is_ours(node, value):
                self._written.pop(path, None)
                self._standby[path] = node.value
                return
            self._written[path] = value  # first: it may be written without an answer
            if node is None:
                session.create_all({path: value})
            elif node.owner != session.id:
                log.info("replacing the node of an earlier session: %s", path)
                session.replace(path, value, node.version)
            elif node.value != value:
                session.change(path, value, node.version)
            else:
                self._standby.pop(path, None)
                return
        raise RegistryError(f"{path} is changed by another client all the time")

    def _note_session(self, number: int) -> None:
        if number and number not in self._own_sessions:
            self._own_sessions.append(number)
            del self._own_sessions[:-OWN_SESSIONS_MAX]

    def _is_ours(self, node: Node, value: bytes) -> bool:
        """Return whether this server, or an earlier process of it, wrote a node."""
        if not node.owner:
            return False  # persistent: created by hand
        if node.owner not in self._own_sessions and node.created > self._started_at:
            return False  # younger than our announcement: another live server has our address
        return self._layout.same_server(node.value, value)

    def _delete(self, paths: list[str]) -> None:
        """Delete nodes, except those that belong to other servers by now."""
        session, left = self._session(), paths
        for _ in range(WRITE_TRIES_MAX):
            nodes = list(session.read_all(left, watch=False))
            self._note_session(session.id)
            ours = {
                path: node.version
                for path, node in nodes
                if node is not None
                and node.owner in self._own_sessions
                and self._layout.same_server(node.value, self._written[path])
            }
            for path in left:
                if path not in ours:
                    self._written.pop(path, None)
            if not ours:
                return
            session.delete_all(ours)
            left = list(ours)
        raise RegistryError(f"{left[0]} is changed by another client all the time")


class ZooKeeperWatchSession:
    """Lists the servers of one service. See `WatchSession`.

    Each node is watched, and only changed nodes are read again.

    Args:
        target: ``zk://``.
        service: ``pkg.Service`` or ``pkg.Service/Method``.
        tls: secures each connection; None: plaintext.
    """

    polled = False

    def __init__(self, target: Target, service: str, tls: RegistryTls | None = None) -> None:
        self._options = options_of(target, tls)
        self._layout = layout_of(target)
        self._service = service
        self._shared: SharedSession | None = None
        self._retry_delay = RetryDelay()
        self._changed = True
        self._woken = False
        self._synced = -1
        """`SharedSession.connections` at the last `sync`."""
        self._folder = ""
        self._watched: dict[str, None] = {}
        """Nodes that have not changed since they were read. kazoo's threads remove, ours adds."""
        self._values: dict[str, bytes] = {}
        self._warned: set[str] = set()

    def open(self) -> None:
        """See `WatchSession.open`."""
        self._shared = acquire_session(self._options, self._on_change)
        _connect(self._shared, self._retry_delay, lambda: self._woken)

    def fetch(self) -> tuple[Endpoint, ...]:
        """See `WatchSession.fetch`."""
        session = self._session()
        self._changed = False
        location = self._layout.location(self._service)
        session.ready(session.grace_s)
        if self._synced != session.connections:  # another server may be behind its leader
            synced = session.connections
            session.sync(location.folder)
            self._synced = synced
        if location.child:
            paths = [f"{location.folder}/{location.child}"]
            self._watched[paths[0]] = None  # first: the watch may fire before the answer is here
            self._keep(paths[0], session.read(paths[0], watch=True))
        else:
            self._folder = location.folder
            names = sorted(session.children(location.folder))[: ENDPOINTS_MAX + 1]
            paths = [f"{location.folder}/{name}" for name in names]
            self._read_changed(session, paths)
        found = (self._endpoint(path) for path in paths)
        return tuple(each for each in found if each is not None)

    def others(self) -> set[str]:
        """See `WatchSession.others`; for a method in mprpc's layout the service's other methods."""
        session = self._session()
        service, _, method = self._service.partition("/")
        if method and self._layout.location(self._service).child:
            found = session.children(self._layout.location(service).folder, watch=False)
            methods = {f"{service}/{unquote(each)}" for each in found}
            if methods:
                return methods - {self._service}
        root, _, own = self._layout.location(service).folder.rpartition("/")
        names = session.children(root or "/", watch=False)
        return {unquote(each) for each in names if each not in (own, "zookeeper")}

    def pending_error(self) -> str:
        """See `WatchSession.pending_error`."""
        session = self._shared
        return "" if session is None else session.pending_error()

    def wait(self, timeout_s: float) -> bool:
        """See `WatchSession.wait`."""
        if not self._changed:
            self._retry_delay.wait(timeout_s)
        self._woken = False
        return self._changed

    def close(self) -> None:
        """See `WatchSession.close`."""
        session, self._shared = self._shared, None
        if session is not None:
            release_session(session, self._on_change)

    def wake(self) -> None:
        """See `WatchSession.wake`."""
        self._woken = True
        self._retry_delay.wake()

    # -- inside -------------------------------------------------------------------------

    def _session(self) -> SharedSession:
        assert self._shared is not None
        return self._shared

    def _on_change(self, path: str | None) -> None:
        """See `Listener`. A lost connection counts as a change of every node."""
        if path is None:
            self._watched.clear()
        elif path in self._watched:
            self._watched.pop(path, None)
        elif path != self._folder:
            return
        self._changed = True
        self._retry_delay.wake()

    def _read_changed(self, session: SharedSession, paths: list[str]) -> None:
        """Read new and changed nodes, forget deleted ones."""
        existing = set(paths)
        for path in [each for each in self._values if each not in existing]:
            self._forget(path)
        changed = [each for each in paths if each not in self._watched or each not in self._values]
        self._watched.update(dict.fromkeys(changed))
        unread = set(changed)
        try:
            for path, node in session.read_all(changed):
                self._keep(path, node)
                unread.discard(path)
        finally:
            for path in unread:
                self._forget(path)

    def _keep(self, path: str, node: Node | None) -> None:
        if node is None:
            self._values.pop(path, None)
        else:
            self._values[path] = node.value

    def _forget(self, path: str) -> None:
        self._values.pop(path, None)
        self._watched.pop(path, None)

    def _endpoint(self, path: str) -> Endpoint | None:
        """Return the server of a node; None, with one warning, if its value is unreadable."""
        value = self._values.get(path)
        if value is None:
            return None
        try:
            return self._layout.endpoint(value)
        except RegistryError as exc:
            if path not in self._warned and len(self._warned) < WARNED_MAX:
                self._warned.add(path)
                log.warning("ignored node %s: %s", path, exc)
            return None


def registrar(target: Target, settings: ServerSettings) -> SessionRegistrar:
    """Return the server's end of ZooKeeper. See `open_registrar`.

    Raises:
        ConfigError: an option of the target, or the file that it names, is invalid.
    """
    credentials_of(options_of(target))
    tls = tls_of(target, settings)
    return SessionRegistrar(target.text, lambda: ZooKeeperAnnounceSession(target, tls))


def resolver(target: Target, service: str, settings: ClientSettings) -> SessionResolver:
    """Return the client's end of ZooKeeper. See `open_resolver`.

    Raises:
        ConfigError: an option of the target, or the file that it names, is invalid.
    """
    credentials_of(options_of(target))
    tls = tls_of(target, settings)
    return SessionResolver(
        target.text,
        service,
        lambda: ZooKeeperWatchSession(target, service, tls),
        state_folder(settings.state_dir),
    )
