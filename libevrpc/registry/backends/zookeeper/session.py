"""Sessions at ZooKeeper: one per process and ensemble, and the requests made in it.

All servers and clients of a process whose targets have the same ensemble, time-out, credentials and
TLS share one `SharedSession`: the first user opens it, the last one closes it. Only this module
imports kazoo, which keeps the session and its connection.

A broken connection is no lost session: kazoo reconnects within the session's time-out, and all
nodes and watches stay. kazoo also replaces an expired session. A client that cannot continue (its
credentials were refused, or a request was never answered) is replaced here. Both add one to
`losses`, and the users write their nodes again.
"""

import atexit
import contextlib
import errno
import itertools
import logging
import os
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from kazoo import exceptions as refusals
from kazoo.client import KazooClient
from kazoo.handlers.threading import KazooTimeoutError, SequentialThreadingHandler
from kazoo.protocol.states import KazooState
from kazoo.security import CREATOR_ALL_ACL, OPEN_ACL_UNSAFE, READ_ACL_UNSAFE

from libevrpc.clock import monotonic_s
from libevrpc.config.credentials import read_secrets
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import parse_endpoint
from libevrpc.observe.failures import get_logger
from libevrpc.registry.session import EntryRefusedError, RegistryError
from libevrpc.registry.tls import MAY_NEED_TLS, RegistrySocket, RegistryTls
from libevrpc.system import system

log = get_logger(__name__)

RECONNECT = {"max_tries": -1, "delay": 0.1, "backoff": 2, "max_jitter": 0.4, "max_delay": 1.0}
"""kazoo's delays between connection attempts: about one a second, without an end."""
GRACE_MAX_S = 3.0
"""A shorter loss of the connection, as during the election of a leader, is no error."""
ANSWER_MIN_S = 5.0
"""Every request gets at least this time: the ensemble may have granted a longer session than we
asked for, and kazoo needs up to that long to notice a dead connection."""
END_WAIT_S = 2.0
"""How long the last user waits for the session's end, which continues in the background."""
PIPELINED_MAX = 256
"""Most requests that are sent before the first answer."""
READ_TRIES_MAX = 10
"""Tries to read a node that appears and vanishes between our requests."""

_NOT_AS_EXPECTED = (refusals.NoNodeError, refusals.NodeExistsError, refusals.BadVersionError)
_REASONS: Mapping[str, str] = MappingProxyType(
    {
        "NoAuthError": "no permission by the node's ACL; see auth_file=",
        "AuthFailedError": "ZooKeeper refused our credentials",
        "NotReadOnlyCallError": "this server is read-only: its ensemble has lost its quorum",
        "ConnectionClosedError": "the connection to ZooKeeper broke",
        "ConnectionLoss": "the connection to ZooKeeper broke",
        "SessionExpiredError": "the session of ZooKeeper has expired",
        "NoChildrenForEphemeralsError": "the node above is ephemeral and cannot have children",
    }
)
"""Name of a kazoo exception -> what it means."""
_CLOSED_AT_ONCE = ("socket connection broken", os.strerror(errno.ECONNRESET))
"""What kazoo logs if a server accepts a connection and closes it, as a TLS port does."""

Listener = Callable[[str | None], object]
"""Called with the path of a changed node; None: any node may have changed. Runs on threads of
kazoo, so it must not block or raise."""


class SessionOptions(NamedTuple):
    """What a session is opened with. Equal options share one session.

    Attributes:
        hosts: the servers, separated by commas.
        expiry_s: the session's time-out.
        auth_file: file whose first line is ``user:password``; empty: no authentication.
        tls: secures each connection; None: plaintext.
    """

    hosts: str
    expiry_s: float
    auth_file: str = ""
    tls: RegistryTls | None = None


class Node(NamedTuple):
    """A node as it was read.

    Attributes:
        value: its data.
        owner: the session that it ends with; 0: it is persistent.
        version: grows with each change.
        created: the transaction that created it.
    """

    value: bytes
    owner: int
    version: int
    created: int


def _reason_of(exc: Exception) -> str:
    name = type(exc).__name__
    return _REASONS.get(name) or f"ZooKeeper answers {name.removesuffix('Error')}"


class _KazooLog(logging.LoggerAdapter[logging.Logger]):
    """Writes kazoo's log to ours at DEBUG, without tracebacks.

    kazoo's own DEBUG lines are dropped: they contain requests, and so passwords.
    """

    def __init__(self) -> None:
        super().__init__(log, {})
        self.last = ""
        """The last warning or error."""

    def log(self, level: int, msg: object, *args: Any, **kwargs: Any) -> None:
        """See `logging.Logger.log`."""
        if level >= logging.INFO:
            if level >= logging.WARNING:
                self.last = str(msg) % args if args else str(msg)
            self.logger.debug(str(msg), *args)

    def warn(self, msg: object, *args: Any, **kwargs: Any) -> None:
        """See `logging.Logger.warning`; kazoo uses both names."""
        self.log(logging.WARNING, msg, *args)


class _Handler(SequentialThreadingHandler):  # type: ignore[misc]
    """kazoo's threads and sockets, with names, without output, and released in a forked child.

    TLS is added here, and not by kazoo's `use_ssl`. With that, kazoo 2.11 cannot check another
    name than the host's, and it trusts the system's CAs beside the given one
    (`create_tcp_connection` in kazoo/handlers/utils.py).
    """

    def __init__(self, options: SessionOptions) -> None:
        super().__init__()
        self.ended = False
        """The connection's thread has ended: kazoo does not reconnect any more."""
        self.tried = ""
        """The last address that was dialled."""
        self._hosts = options.hosts.split(",")
        self._tls = options.tls
        self._skipped = False
        self._sockets: list[Any] = []

    def start(self) -> None:
        super().start()
        atexit.unregister(self.stop)  # it joins threads, which a forked child does not have

    def spawn(self, func: Callable[..., object], *args: Any, **kwargs: Any) -> threading.Thread:
        def run() -> None:
            try:
                func(*args, **kwargs)
            except Exception:
                log.debug("a thread of kazoo failed", exc_info=True)
            finally:
                self.ended = True

        thread = threading.Thread(target=run, name="libevrpc-zookeeper", daemon=True)
        thread.start()
        return thread

    def create_connection(self, *args: Any, **kwargs: Any) -> Any:
        """Dial a server, but try the others first after a connection to it was lost.

        A frozen server would accept, and a third of the session's time would pass before kazoo
        tried the next one.
        """
        address = args[0] if args else kwargs["address"]
        spelled = f"{address[0]}:{address[1]}"
        if len(self._hosts) > 1 and spelled == self.tried and not self._skipped:
            self._skipped = True
            raise ConnectionAbortedError("lost just now; others first")
        self.tried, self._skipped = spelled, False
        host = "" if self._tls is None else kwargs.get("hostname") or self._name_of(*address)
        made = super().create_connection(*args, **kwargs)
        self._sockets[2:] = [made]
        if self._tls is None:
            return made
        secured = self._tls.wrap(made, host)
        self._sockets[2:] = [secured]
        try:
            # kazoo allows this time for a first answer, so that sessions outlive a frozen server.
            secured.settimeout(kwargs["timeout"] / len(self._hosts))
            secured.do_handshake()
        except OSError:
            secured.close()
            raise
        return secured

    def _name_of(self, number: str, port: int) -> str:
        """Return the target's host that has an IP address; kazoo 2.10 passes only the address."""
        for each in map(parse_endpoint, self._hosts):
            with contextlib.suppress(OSError):
                found = socket.getaddrinfo(each.host, each.port, type=socket.SOCK_STREAM)
                if any(address[:2] == (number, port) for *_, address in found):
                    return each.host
        raise OSError(0, "no host of the target has this address any more")

    def select(self, readers: Sequence[Any], *others: Any) -> Any:
        """Wait for sockets, but not if one has decrypted bytes, which the system cannot report.

        kazoo asks for these only within a message, so a second message in a record would wait.
        """
        ready = [each for each in readers if isinstance(each, RegistrySocket) and each.pending()]
        return (ready, [], []) if ready else super().select(readers, *others)

    def create_socket_pair(self) -> Any:
        self._sockets[:] = super().create_socket_pair()
        return tuple(self._sockets)

    def abandon(self) -> None:
        """Close this process's descriptors only: in a forked child, whose parent goes on."""
        for each in self._sockets:
            each.close()


class SharedSession:
    """One session at one ensemble. Any thread; made by `acquire_session`.

    Requests block for at most the session's time-out and raise `RegistryError`.

    Attributes:
        grace_s: a shorter loss of the connection is no error.
        losses: how many sessions were lost, with all nodes written in them.
        connections: how many times a server accepted the session.
        abandoned: this is a forked child, and the session belongs to its parent.

    Raises:
        ConfigError: the file with credentials is missing, open to others or invalid.
    """

    def __init__(self, options: SessionOptions) -> None:
        self._options = options
        self._auth = credentials_of(options)
        self._acl = CREATOR_ALL_ACL + READ_ACL_UNSAFE if self._auth else OPEN_ACL_UNSAFE
        self.grace_s = min(GRACE_MAX_S, options.expiry_s / 2.0)
        self.losses = 0
        self.connections = 0
        self.abandoned = False
        self._loss_numbers = itertools.count(1)
        self._connected = threading.Event()
        self._disconnected_s = monotonic_s()
        self._listeners: tuple[Listener, ...] = ()
        self._begin()

    def _begin(self) -> None:
        hosts = self._options.hosts
        self._handler = _Handler(self._options)
        self._log = _KazooLog()
        client = KazooClient(
            hosts=hosts,
            timeout=self._options.expiry_s,
            handler=self._handler,
            auth_data=self._auth,
            connection_retry=dict(RECONNECT),
            logger=self._log,
        )
        self._client = client
        client.add_listener(lambda state: self._on_state(client, state))
        client.start_async()

    # -- its users ----------------------------------------------------------------------

    def listen(self, listener: Listener) -> None:
        """Add a user. Under the lock of the session table."""
        self._listeners = (*self._listeners, listener)

    def unlisten(self, listener: Listener) -> bool:
        """Remove a user; return True if it was the last. Under the lock of the session table."""
        self._listeners = tuple(each for each in self._listeners if each != listener)
        return not self._listeners

    @property
    def shared(self) -> bool:
        """True if it has several users."""
        return len(self._listeners) > 1

    def end(self) -> None:
        """Close the session, which deletes its nodes. Blocks for at most END_WAIT_S."""
        _close_client(self._client).join(END_WAIT_S)

    def abandon(self) -> None:
        """Leave the session to the parent process. In a forked child."""
        self.abandoned = True
        self._handler.abandon()

    # -- events, on kazoo's threads -----------------------------------------------------

    def _on_state(self, client: Any, state: str) -> None:
        """Note that the connection or the session was made or lost."""
        if client is not self._client:
            return
        if state == KazooState.CONNECTED:
            self.connections += 1
            self._connected.set()
        elif self._connected.is_set():
            self._connected.clear()
            self._disconnected_s = monotonic_s()
        if state == KazooState.LOST:
            self.losses = next(self._loss_numbers)
        self._notify(None)

    def _on_watch(self, event: Any) -> None:
        """Take a watch's event; one without a path means that the watch is gone."""
        self._notify(event.path)

    def _notify(self, path: str | None) -> None:
        for listener in self._listeners:
            listener(path)

    # -- state --------------------------------------------------------------------------

    @property
    def connected(self) -> bool:
        """True while a server has the session."""
        return self._connected.is_set()

    def ready(self, timeout_s: float) -> None:
        """Wait until the session is connected.

        Raises:
            RegistryError: it is not, within `timeout_s`.
        """
        if self.abandoned:
            raise RegistryError("this session of ZooKeeper belongs to the parent process")
        client = self._client
        if self._handler.ended:  # the server refused the session or sent garbage
            self.renew(client)
        if self._connected.wait(timeout_s):
            return
        if monotonic_s() - self._disconnected_s >= self.grace_s:
            # A server closes the connection of a client that has seen a later transaction than it
            # has (`ZooKeeperServer.processConnectRequest`), and after a loss of data all servers
            # do. Without that number, the session continues or is reported as expired.
            client.last_zxid = 0
        raise self._no_connection()

    def _no_connection(self) -> RegistryError:
        hosts = self._options.hosts
        if self._log.last.startswith("AUTH_FAILED"):
            return RegistryError(f"ZooKeeper {hosts} refused our credentials")
        reason = self._log.last.removeprefix("Connection dropped: ")
        reason = reason.removeprefix("socket connection error: ")
        if not reason or reason.startswith("Transition"):
            reason = "no answer"
        elif self._options.tls is None and not self.connections and reason in _CLOSED_AT_ONCE:
            reason = f"{reason}; {MAY_NEED_TLS}"
        return RegistryError(
            f"no connection to ZooKeeper {hosts}"
            f" (last tried {self._handler.tried or 'none yet'}: {reason})"
        )

    def pending_error(self) -> str:
        """Return why the session is not connected; empty: it is, or the reason is unknown."""
        return "" if self.connected or not self._log.last else str(self._no_connection())

    def require_connection(self) -> None:
        """Return if the session is connected, or was until less than `grace_s` ago.

        Raises:
            RegistryError: it has been disconnected for longer.
        """
        connected = self._connected.is_set()
        if not connected and monotonic_s() - self._disconnected_s >= self.grace_s:
            self.ready(0.0)

    @property
    def id(self) -> int:
        """The session's number; 0: there is none."""
        known = self._client.client_id
        return 0 if known is None else int(known[0] or 0)

    @property
    def last_transaction(self) -> int:
        """The newest transaction that ZooKeeper has sent us the number of."""
        return int(self._client.last_zxid)

    def renew(self, client: Any = None) -> None:
        """Replace the session, but only if it is still that of `client`, if given. Any thread."""
        with _lock:
            old = self._client
            if self.abandoned or (client is not None and client is not old):
                return
            self._connected.clear()
            self._disconnected_s = monotonic_s()
            self.losses = next(self._loss_numbers)
            self._begin()
        _close_client(old)
        self._notify(None)

    # -- requests -----------------------------------------------------------------------

    def _ask(self, what: str, begin: Callable[[Any], Any]) -> Any:
        """Send a request and wait for its answer.

        Raises:
            RegistryError: there is none, or ZooKeeper refuses for a reason that callers do not
                handle.
            KazooException: one of _NOT_AS_EXPECTED, which they do.
        """
        self.ready(self.grace_s)  # kazoo would queue the request and could send it much later
        return self._answer(what, self._client, begin(self._client))

    def _answer(self, what: str, client: Any, answer: Any) -> Any:
        try:
            return answer.get(timeout=max(ANSWER_MIN_S, self._options.expiry_s) + self.grace_s)
        except _NOT_AS_EXPECTED:
            raise
        except KazooTimeoutError:
            # the request could still be carried out at any time, unless its session has ended
            self.renew(client)
            hosts = self._options.hosts
            raise RegistryError(f"no answer from ZooKeeper {hosts}: {what}") from None
        except (refusals.NoAuthError, refusals.QuotaExceededError) as exc:
            raise EntryRefusedError(f"{what}: {_reason_of(exc)}") from None
        except refusals.KazooException as exc:
            raise RegistryError(f"{what}: {_reason_of(exc)}") from None

    def sync(self, path: str) -> None:
        """Wait until our server has all changes that its leader has."""
        self._ask(f"sync {path}", lambda client: client.sync_async(path))

    def read(self, path: str, *, watch: bool = False) -> Node | None:
        """Return a node; None if it does not exist. A watch also reports its creation."""
        watcher = self._on_watch if watch else None
        answer = self._if_exists(path, watch, lambda c: c.get_async(path, watch=watcher))
        return None if answer is None else _node_of(answer)

    def children(self, path: str, *, watch: bool = True) -> list[str]:
        """Return the names of a node's children; none if the node does not exist."""
        watcher = self._on_watch if watch else None
        answer = self._if_exists(path, watch, lambda c: c.get_children_async(path, watch=watcher))
        return [str(each) for each in answer or ()]

    def _if_exists(self, path: str, watch: bool, begin: Callable[[Any], Any]) -> Any:
        """Ask about a node; None if it does not exist, with a watch for its creation."""
        for _ in range(READ_TRIES_MAX):
            try:
                return self._ask(f"read {path}", begin)
            except refusals.NoNodeError:
                if not watch:
                    return None
            if not self._ask(f"read {path}", lambda c: c.exists_async(path, watch=self._on_watch)):
                return None
        raise RegistryError(f"read {path}: it appears and vanishes all the time")

    def read_all(
        self, paths: Sequence[str], *, watch: bool = True
    ) -> Iterator[tuple[str, Node | None]]:
        """Yield nodes, None for those that do not exist; their creation is not watched."""
        watcher = self._on_watch if watch else None
        for path, answer in self._ask_all(
            "read", paths, lambda c, p: c.get_async(p, watch=watcher)
        ):
            yield path, None if answer is None else _node_of(answer)

    def _ask_all(
        self, verb: str, paths: Sequence[str], begin: Callable[[Any, str], Any]
    ) -> Iterator[tuple[str, Any]]:
        """Send a request for each node; yield None if a node is not as the request expects it."""
        for first in range(0, len(paths), PIPELINED_MAX):
            some = paths[first : first + PIPELINED_MAX]
            self.ready(self.grace_s)
            client = self._client
            asked = [begin(client, path) for path in some]
            for path, answer in zip(some, asked, strict=True):
                try:
                    yield path, self._answer(f"{verb} {path}", client, answer)
                except _NOT_AS_EXPECTED:
                    yield path, None

    def create_all(self, nodes: Mapping[str, bytes]) -> None:
        """Create ephemeral nodes and the folders above them; existing nodes stay as they are."""

        def begin(client: Any, path: str) -> Any:
            return client.create_async(path, nodes[path], self._acl, ephemeral=True)

        # not by kazoo's makepath, which never ends if several requests create the same folder
        for folder in {path.rpartition("/")[0]: None for path in nodes if path.count("/") > 1}:
            self._create_folder(folder)
        for _ in self._ask_all("create", list(nodes), begin):
            pass

    def _create_folder(self, folder: str) -> None:
        self._ask(f"create {folder}", lambda c: c.ensure_path_async(folder, self._acl))

    def delete_all(self, versions: Mapping[str, int]) -> None:
        """Delete nodes, except those that are no longer at the given version."""
        for _ in self._ask_all(
            "delete", list(versions), lambda c, path: c.delete_async(path, version=versions[path])
        ):
            pass

    def change(self, path: str, value: bytes, version: int) -> bool:
        """Change a node's value; return False if it is no longer at `version`."""
        try:
            self._ask(f"set {path}", lambda c: c.set_async(path, value, version=version))
        except _NOT_AS_EXPECTED:
            return False
        return True

    def replace(self, path: str, value: bytes, version: int) -> bool:
        """Replace a node by an ephemeral one of this session, in one transaction.

        Returns False if the old node is no longer at `version`.
        """

        def begin(client: Any) -> Any:
            both = client.transaction()
            both.delete(path, version=version)
            both.create(path, value, acl=self._acl, ephemeral=True)
            return both.commit_async()

        results = self._ask(f"replace {path}", begin)
        refused = [each for each in results if isinstance(each, Exception)]
        for each in refused:
            if isinstance(each, refusals.NoAuthError):
                raise EntryRefusedError(f"replace {path}: {_reason_of(each)}")
        return not refused


def _node_of(answer: Any) -> Node:
    value, stat = answer
    return Node(value or b"", stat.ephemeralOwner, stat.version, stat.czxid)


def credentials_of(options: SessionOptions) -> tuple[tuple[str, str], ...]:
    """Return the credentials in the target's file, as kazoo takes them.

    Raises:
        ConfigError: the file cannot be read, is open to others, or is invalid.
    """
    if not options.auth_file:
        return ()
    line = read_secrets(options.auth_file, "auth_file")[0]
    user, colon, password = line.partition(":")
    if not (user and colon and password):
        raise ConfigError(f"auth_file = {options.auth_file}: write one line, user:password")
    return (("digest", line),)


def _close_client(client: Any) -> threading.Thread:
    """Close a kazoo client on a new thread: this takes up to the session's time-out."""

    def end() -> None:
        try:
            client.stop()
            client.close()
        except Exception:
            log.debug("closing a session of ZooKeeper failed", exc_info=True)

    thread = threading.Thread(target=end, name="libevrpc-zookeeper-end", daemon=True)
    thread.start()
    return thread


# -- the sessions of this process -------------------------------------------------------

_lock = threading.Lock()
_sessions: dict[SessionOptions, SharedSession] = {}


def acquire_session(options: SessionOptions, listener: Listener) -> SharedSession:
    """Return the session with these options, made for its first user; `listener` gets changes.

    Raises:
        ConfigError: see `SharedSession`.
    """
    with _lock:
        session = _sessions.get(options)
        if session is None:
            session = _sessions[options] = SharedSession(options)
        session.listen(listener)
        return session


def release_session(session: SharedSession, listener: Listener) -> bool:
    """Give a session back; return True if this was its last user, which closes the session."""
    with _lock:
        if session.abandoned or not session.unlisten(listener):
            return False
        for options in [each for each, held in _sessions.items() if held is session]:
            del _sessions[options]
    session.end()
    return True


def _in_child() -> None:
    """Forget the parent's sessions in a forked child, where their threads do not run."""
    global _lock
    _lock = threading.Lock()
    for session in _sessions.values():
        session.abandon()
    _sessions.clear()


system.after_fork(_in_child)
