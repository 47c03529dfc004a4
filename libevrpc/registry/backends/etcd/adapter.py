"""The `etcd://` registry: the keys of servers, and the sessions that write and watch them.

A target is ``etcd://h:p,h:p[/pkg.Service]?...`` with the options ``layout``, ``root``, ``expiry``
(seconds until the keys of a dead process vanish), ``auth_file`` (a file with ``user:password``)
and, for TinyRPC's layout, ``transport``. It also takes the options of `registry/tls.py`.

Our layout (``layout=libevrpc``, root ``/libevrpc``) has a key for each server under each service::

    /libevrpc/echo.EchoService/10.0.0.7:9998    JSON record (see `record.py`)

TinyRPC's layout (``layout=tinyrpc``, root ``/_tinyrpc_/registr``, misspelt as in TinyRPC) has one
key per server, with its address as the value::

    /_tinyrpc_/registr/tcp@10.0.0.7:9998        tcp@10.0.0.7:9998

It has no services, weights or tags, so every server is used for every service. An address begins
with ``tcp@``, ``http@`` (connections begin with an HTTP CONNECT, see `Endpoint.transport`) or
``unix@``. Our servers accept both kinds of connection on one port; the option ``transport`` selects
the prefix.

**Whose key it is.** All keys of a server are attached to its lease, and etcd deletes them when that
ends. A server that starts while the keys of its predecessor still exist attaches them to its own
lease, so the end of the old lease deletes nothing that is in use. A server that stops revokes its
lease, which deletes only what is still attached to it.
"""

import contextlib
import math
import selectors
import socket
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from libevrpc.clock import monotonic_s
from libevrpc.config.client_settings import ClientSettings
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import UNIX_PREFIX, Endpoint, parse_endpoint
from libevrpc.observe.failures import get_logger
from libevrpc.registry.announcement import Announcement
from libevrpc.registry.announcer import SessionRegistrar
from libevrpc.registry.backends.etcd.gateway import (
    NOT_FOUND,
    PERMISSION_DENIED,
    EtcdGateway,
    EtcdOptions,
    EtcdStream,
    RefusedError,
    credentials_of,
)
from libevrpc.registry.backends.etcd.messages import (
    Answer,
    Change,
    KeyValue,
    base64_of,
    end_of,
    range_of,
)
from libevrpc.registry.record import decode_record, encode_record, endpoint_of
from libevrpc.registry.session import (
    EntryRefusedError,
    RegistryError,
    RetryDelay,
    SessionLost,
    attempt_all,
)
from libevrpc.registry.state_file import state_folder
from libevrpc.registry.targets import Target
from libevrpc.registry.tls import RegistryTls, tls_of
from libevrpc.registry.watcher import SessionResolver

if TYPE_CHECKING:
    from libevrpc.config.server_settings import ServerSettings

log = get_logger(__name__)

KEYS_MAX = 10_000
"""Most keys of one server."""
ADDRESS_BYTES_MAX = 1024
"""A longer value is no address."""
EXPIRY_S = 10
"""The lease's time if the target sets none."""
EXPIRY_MIN_S = 2
"""The shortest lease that etcd grants, with its usual election times."""
OWN_ROOT = "/libevrpc"
TINYRPC_ROOT = "/_tinyrpc_/registr"

OPERATIONS_MAX = 100
"""Most keys in one transaction; etcd accepts 128 unless it is configured otherwise."""
TRANSACTION_BYTES_MAX = 512 << 10
"""Most bytes in one transaction; etcd accepts 1.5 MiB, and base64 makes them a third more."""
HEARTBEAT_MAX_S = 10.0
"""Longest time between two heartbeats, so that the loss of a long lease is noticed soon."""
CHECK_MAX_S = 30.0
"""Longest time between two checks that all keys still exist."""
OLD_LEASES_MAX = 8
"""Most earlier leases that are revoked; older ones expire."""

QUIET_S = 5.0
"""A watch without a message for this long is checked."""
REOPEN_S = 1.0
"""Shortest time between two attempts to open a watch."""
REREAD_S = 20.0
"""`fetch` reads all keys again if the copy is older than this."""
WATCHED_KEYS_MAX = 100_000
"""Most keys of one service."""
OTHERS_MAX = 1000
"""Keys of one request for the names of other services."""
WARNED_MAX = 1000
"""Most unreadable keys that get a warning of their own."""


# -- layouts: pure ----------------------------------------------------------------------


class Layout(Protocol):
    """Which keys a server has, and what they mean to a client."""

    @property
    def folder(self) -> bytes:
        """The prefix before the names of services; empty: the layout has no services."""
        ...

    def keys(self, announcement: Announcement) -> dict[bytes, bytes]:
        """Return the keys of a server with their values.

        Raises:
            RegistryError: this layout cannot express the announcement.
        """
        ...

    def prefix(self, service: str) -> bytes:
        """Return the prefix of the keys of all servers of ``pkg.Service[/Method]``."""
        ...

    def siblings(self, value: bytes) -> list[bytes]:
        """Return all keys of the server with this value; empty: the value does not show them."""
        ...

    def endpoint(self, value: bytes) -> Endpoint:
        """Return the server in a key's value.

        Raises:
            RegistryError: the value is unreadable.
        """
        ...


class OwnLayout:
    """Our layout. See `Layout`.

    Args:
        root: the prefix of all services.
    """

    def __init__(self, root: str = OWN_ROOT) -> None:
        self.folder = f"{root}/".encode()

    def keys(self, announcement: Announcement) -> dict[bytes, bytes]:
        """See `Layout.keys`."""
        if len(announcement.services) > KEYS_MAX:
            raise RegistryError(
                f"{announcement.address} would need {len(announcement.services)} keys,"
                f" at most {KEYS_MAX}"
            )
        record = encode_record(announcement)
        address = announcement.address.encode()
        return {self.prefix(each) + address: record for each in announcement.services}

    def prefix(self, service: str) -> bytes:
        """See `Layout.prefix`."""
        name = service.partition("/")[0]
        if not name:
            raise RegistryError("an empty name cannot be a service in etcd")
        return self.folder + name.encode() + b"/"

    def siblings(self, value: bytes) -> list[bytes]:
        """See `Layout.siblings`: a record names all services of its server."""
        try:
            return list(self.keys(decode_record(value)))
        except RegistryError:
            return []

    def endpoint(self, value: bytes) -> Endpoint:
        """See `Layout.endpoint`."""
        return endpoint_of(decode_record(value))


class TinyRpcLayout:
    """TinyRPC's layout. See `Layout`.

    Args:
        root: the prefix of all addresses.
        transport: the prefix of our servers' addresses, ``tcp`` or ``http``.
    """

    folder = b""

    def __init__(self, root: str = TINYRPC_ROOT, transport: str = "tcp") -> None:
        self._root = f"{root}/".encode()
        self._transport = transport

    def keys(self, announcement: Announcement) -> dict[bytes, bytes]:
        """See `Layout.keys`."""
        address = announcement.address
        if address.startswith(UNIX_PREFIX):
            spelled = "unix@" + address.removeprefix(UNIX_PREFIX)
        else:
            spelled = f"{self._transport}@{address}"
        return {self._root + spelled.encode(): spelled.encode()}

    def prefix(self, service: str) -> bytes:
        """See `Layout.prefix`: the same for all services."""
        return self._root

    def siblings(self, value: bytes) -> list[bytes]:
        """See `Layout.siblings`: a server has only one key."""
        return []

    def endpoint(self, value: bytes) -> Endpoint:
        """See `Layout.endpoint`."""
        if len(value) > ADDRESS_BYTES_MAX:
            raise RegistryError(f"a value of {len(value)} bytes is no address of TinyRPC")
        try:
            return parse_endpoint(value.decode())
        except (ConfigError, UnicodeDecodeError) as exc:
            raise RegistryError(f"no address of TinyRPC (tcp@host:port): {exc}") from None


def layout_of(target: Target) -> Layout:
    """Return the layout that an ``etcd://`` target asks for.

    Raises:
        ConfigError: an option belongs to the other layout.
    """
    query = target.query
    if query.get("layout") == "tinyrpc":
        return TinyRpcLayout(query.get("root", TINYRPC_ROOT), query.get("transport", "tcp"))
    if "transport" in query:
        raise ConfigError(f"target {target.text!r}: transport is for layout=tinyrpc alone")
    return OwnLayout(query.get("root", OWN_ROOT))


def options_of(target: Target, tls: RegistryTls | None = None) -> EtcdOptions:
    """Return how to reach the cluster of an ``etcd://`` target.

    Raises:
        ConfigError: an address is no member's, or etcd cannot have such a short lease.
    """
    for each in target.endpoints:
        if each.transport:
            raise ConfigError(
                f"target {target.text!r}: {each.address} is no member of etcd; write"
                " etcd://host:2379,host:2379"
            )
    expiry_s = math.ceil(target.seconds("expiry", EXPIRY_S))  # leases have whole seconds
    if expiry_s < EXPIRY_MIN_S:
        raise ConfigError(
            f"target {target.text!r}: expiry = {target.query['expiry']}: etcd keeps keys for"
            f" {EXPIRY_MIN_S} seconds at least"
        )
    return EtcdOptions(target.endpoints, expiry_s, target.query.get("auth_file", ""), tls)


# -- the server's session ---------------------------------------------------------------


class EtcdAnnounceSession:
    """Keeps one server's lease and keys. See `AnnounceSession`.

    Args:
        target: ``etcd://``.
        tls: secures each connection; None: plaintext.
    """

    def __init__(self, target: Target, tls: RegistryTls | None = None) -> None:
        self._layout = layout_of(target)
        self._options = options_of(target, tls)
        self._gateway = EtcdGateway(self._options)
        self._retry_delay = RetryDelay()
        self._interruptible = True
        """A wake ends the present request: the server starts or stops."""
        self._lease = 0
        self._old_leases: list[int] = []
        """Earlier leases of this server, to be revoked when no key is attached to them."""
        self._lease_s = 0.0
        self._expires_s = 0.0
        """When the lease ends without another heartbeat."""
        self._heartbeat_due_s = 0.0
        self._check_due_s = 0.0
        self._written: dict[bytes, bytes] = {}
        """Keys that may be attached to our lease, with their values; b"": being written."""

    def open(self) -> None:
        """See `AnnounceSession.open`."""
        self._lease = self._grant()
        self._interruptible = False

    def put(self, announcement: Announcement) -> None:
        """See `AnnounceSession.put`."""
        self._require_lease()
        wanted = self._layout.keys(announcement)
        fresh = {key: value for key, value in wanted.items() if self._written.get(key) != value}
        overwritten: dict[bytes, KeyValue] = {}
        steps = [partial(self._write_allowed, part, overwritten) for part in _transactions(fresh)]
        steps += [partial(self._delete_own, key) for key in self._written if key not in wanted]
        attempt_all([*steps, partial(self._delete_predecessors, overwritten, wanted)])

    def heartbeat(self, wait_s: float) -> None:
        """See `AnnounceSession.heartbeat`: the lease is renewed three times in its life or more."""
        self._require_lease()
        if self._retry_delay.wait(min(wait_s, self._heartbeat_due_s - monotonic_s())):
            return
        asked_s = monotonic_s()
        if asked_s < self._heartbeat_due_s:
            return
        try:
            answer = self._gateway.ask("/v3/lease/keepalive", {"ID": str(self._lease)})
        except RegistryError as exc:
            if isinstance(exc, RefusedError) and exc.code == NOT_FOUND:
                raise SessionLost(f"{exc}") from None
            if monotonic_s() >= self._expires_s:
                raise SessionLost(f"{exc}; the lease has ended meanwhile") from None
            raise
        if answer.lease_s <= 0:
            raise SessionLost("the lease has ended or was revoked")
        self._renewed(asked_s, answer.lease_s)
        try:
            if self._gateway.write_unanswered or self._old_leases:
                self._change_lease()
            if asked_s >= self._check_due_s:
                self._plan_check(asked_s)
                self._restore_deleted()
        except RefusedError as exc:
            log.debug("cannot check our keys: %s", exc)

    def standby_for(self) -> str:
        """See `AnnounceSession.standby_for`: any number of servers can offer a service."""
        return ""

    def remove(self) -> None:
        """See `AnnounceSession.remove`. A wake ends it."""
        self._interruptible = True
        self._revoke_old_leases()
        if self._lease:
            self._revoke(self._lease)
        self._lease = 0
        self._written.clear()

    def close(self) -> None:
        """See `AnnounceSession.close`. A lease without keys is revoked."""
        try:
            if not self._written:
                self.remove()
        except RegistryError as exc:
            log.debug("a lease was not revoked and will expire: %s", exc)
        self._gateway.close()

    def wake(self) -> None:
        """See `AnnounceSession.wake`."""
        self._retry_delay.wake()
        if self._interruptible:
            self._gateway.interrupt()

    # -- leases -------------------------------------------------------------------------

    def _grant(self) -> int:
        """Return a new lease."""
        asked_s = monotonic_s()
        answer = self._gateway.ask("/v3/lease/grant", {"TTL": str(self._options.expiry_s)})
        if not answer.lease or answer.lease_s <= 0:
            raise RegistryError(f"etcd {self._gateway.member}: granted no lease")
        self._renewed(asked_s, answer.lease_s)
        self._plan_check(asked_s)
        return answer.lease

    def _change_lease(self) -> None:
        """Attach our keys to a new lease and revoke the old one.

        A frozen member may carry out a transaction long after we gave up waiting and repeated it at
        another member. That would undo our later changes. But a transaction names its lease, and
        etcd refuses it once that is revoked. Keys that another server has taken over stay with it.
        """
        if self._gateway.write_unanswered:
            lease = self._grant()
            self._old_leases = [*self._old_leases[1 - OLD_LEASES_MAX :], self._lease]
            self._lease, self._gateway.write_unanswered = lease, False
        for lease in self._old_leases:
            for part in _transactions(
                {key: value for key, value in self._written.items() if value}
            ):
                moves = [
                    {"compare": [_attached_to(lease, key)], "success": [self._put(key, value)]}
                    for key, value in part.items()
                ]
                operations = [{"request_txn": each} for each in moves]
                self._gateway.ask("/v3/kv/txn", {"success": operations})
        self._revoke_old_leases()

    def _revoke_old_leases(self) -> None:
        while self._old_leases:
            self._revoke(self._old_leases[-1])
            self._old_leases.pop()

    def _revoke(self, lease: int) -> None:
        """End a lease with all keys attached to it; it may have ended already."""
        try:
            self._gateway.ask("/v3/lease/revoke", {"ID": str(lease)})
        except RefusedError as exc:
            if exc.code != NOT_FOUND:
                raise

    def _require_lease(self) -> None:
        if not self._lease:
            raise SessionLost("the lease was revoked by `remove`")

    def _renewed(self, asked_s: float, lease_s: int) -> None:
        """Note that the lease lives for `lease_s` from `asked_s` on."""
        self._lease_s = float(lease_s)
        self._expires_s = asked_s + self._lease_s
        self._heartbeat_due_s = asked_s + min(self._lease_s / 3.0, HEARTBEAT_MAX_S)

    def _plan_check(self, now_s: float) -> None:
        self._check_due_s = now_s + min(self._lease_s, CHECK_MAX_S)

    # -- keys ---------------------------------------------------------------------------

    def _put(self, key: bytes, value: bytes) -> dict[str, Any]:
        """Return the operation that writes a key and attaches it to our lease."""
        return {
            "request_put": {
                "key": base64_of(key),
                "value": base64_of(value),
                "lease": str(self._lease),
                "prev_kv": True,
            }
        }

    def _write(self, values: dict[bytes, bytes]) -> dict[bytes, KeyValue]:
        """Write keys; return those that were overwritten, as they were before."""
        operations = [self._put(key, value) for key, value in values.items()]
        answer = self._gateway.ask("/v3/kv/txn", {"success": operations})
        return {each.key: each for each in answer.overwritten}

    def _write_allowed(self, part: dict[bytes, bytes], overwritten: dict[bytes, KeyValue]) -> None:
        """Write the keys that etcd allows; add those that existed to `overwritten`."""
        new = part.keys() - self._written.keys()
        self._written.update(dict.fromkeys(part, b""))  # they may be written unanswered
        try:
            overwritten.update(self._write(part))
            self._written.update(part)
        except RefusedError as exc:
            if exc.code == NOT_FOUND:
                raise SessionLost(f"{exc}") from None
            if exc.code != PERMISSION_DENIED:
                raise EntryRefusedError(f"{exc}") from None
            for key in new:  # their deletion would be refused, too
                del self._written[key]
            if len(part) == 1:
                raise EntryRefusedError(f"{exc} (key {min(part).decode()})") from None
            # One forbidden key fails the whole transaction.
            attempt_all(partial(self._write_allowed, {key: part[key]}, overwritten) for key in part)

    def _delete_own(self, key: bytes) -> None:
        self._delete(key, self._lease)
        del self._written[key]

    def _delete(self, key: bytes, lease: int) -> None:
        """Delete a key if it is still attached to `lease`, else it belongs to another server."""
        operation = {"request_delete_range": {"key": base64_of(key)}}
        body = {"compare": [_attached_to(lease, key)], "success": [operation]}
        try:
            self._gateway.ask("/v3/kv/txn", body)
        except RefusedError as exc:
            raise EntryRefusedError(f"{exc} (key {key.decode()})") from None

    def _delete_predecessors(
        self, overwritten: dict[bytes, KeyValue], wanted: dict[bytes, bytes]
    ) -> None:
        """Delete keys that an earlier process of this server left and that are not wanted now.

        A record names all services of its server, so the overwritten keys show the others. Without
        this they would stay until the old lease ends.
        """
        left: dict[bytes, int] = {}
        for each in overwritten.values():
            if each.lease not in (0, self._lease):  # 0: written by hand
                siblings = self._layout.siblings(each.value)
                if each.key in siblings:  # else the record has another address
                    left.update(dict.fromkeys(siblings, each.lease))
        for key in left.keys() - wanted.keys():
            log.info("deleting a key of an earlier process: %r", key)
            self._delete(key, left[key])

    def _restore_deleted(self) -> None:
        """Write keys again that were deleted by hand, unless another server has them by now."""
        answer = self._gateway.ask("/v3/lease/timetolive", {"ID": str(self._lease), "keys": True})
        for key, value in self._written.items():
            if value and key not in answer.keys:
                missing = {
                    "key": base64_of(key),
                    "result": "EQUAL",
                    "target": "CREATE",
                    "create_revision": "0",
                }
                body = {"compare": [missing], "success": [self._put(key, value)]}
                if self._gateway.ask("/v3/kv/txn", body).succeeded:
                    log.info("announced again after the key was deleted: %r", key)


def _attached_to(lease: int, key: bytes) -> dict[str, str]:
    """Return the condition that a key is attached to a lease."""
    return {"key": base64_of(key), "result": "EQUAL", "target": "LEASE", "lease": str(lease)}


def _transactions(values: dict[bytes, bytes]) -> list[dict[bytes, bytes]]:
    """Split keys into parts that etcd accepts in one transaction."""
    parts: list[dict[bytes, bytes]] = []
    room_bytes = 0
    for key, value in values.items():
        size_bytes = len(key) + len(value)
        if not parts or len(parts[-1]) >= OPERATIONS_MAX or size_bytes > room_bytes:
            parts.append({})
            room_bytes = TRANSACTION_BYTES_MAX
        parts[-1][key] = value
        room_bytes -= size_bytes
    return parts


# -- the client's session ---------------------------------------------------------------


class EtcdWatchSession:
    """Keeps a copy of the keys of one service. See `WatchSession`.

    All keys are read once and then kept up to date by a watch from the next revision on. A watch
    that breaks continues where it ended, at another member if necessary; if etcd has compacted the
    revisions in between, all keys are read again. The gateway cannot ask a watch for its progress,
    so a silent one is checked by a small request, which finds a frozen or disconnected member.

    Args:
        target: ``etcd://``.
        service: ``pkg.Service`` or ``pkg.Service/Method``; etcd has only services.
        warned: unreadable keys that the log has already, kept from session to session.
        quiet_s: a watch without a message for this long is checked; None: QUIET_S.
        tls: secures each connection; None: plaintext.
    """

    polled = False

    def __init__(
        self,
        target: Target,
        service: str,
        warned: set[tuple[bytes, bytes]] | None = None,
        quiet_s: float | None = None,
        tls: RegistryTls | None = None,
    ) -> None:
        self._layout = layout_of(target)
        self._prefix = self._layout.prefix(service)
        self._gateway = EtcdGateway(options_of(target, tls))
        self._warned = set() if warned is None else warned
        self._quiet_s = QUIET_S if quiet_s is None else quiet_s
        self._stream: EtcdStream | None = None
        self._copy: dict[bytes, Endpoint | None] = {}
        """Every key of the service; None: its value is unreadable."""
        self._read_revision = 0
        """The revision at which all keys were read."""
        self._revision = 0
        """The newest revision in the copy."""
        self._read_s = 0.0
        self._reopen_due_s = 0.0
        self._check_due_s = 0.0
        self._woken, self._waker = socket.socketpair()
        self._woken.setblocking(False)
        self._waker.setblocking(False)

    def open(self) -> None:
        """See `WatchSession.open`."""
        self._read_all()

    def fetch(self) -> tuple[Endpoint, ...]:
        """See `WatchSession.fetch`: the copy, read again if it is not watched or too old."""
        if self._stream is None or monotonic_s() - self._read_s >= REREAD_S:
            self._read_all()
        return tuple(each for each in self._copy.values() if each is not None)

    def others(self) -> set[str]:
        """See `WatchSession.others`."""
        folder = self._layout.folder
        if not folder:
            return set()
        body = range_of(folder, keys_only=True, limit=str(OTHERS_MAX))
        names: set[str] = set()
        while True:
            keys = [each.key for each in self._gateway.ask("/v3/kv/range", body).kvs]
            found = [key.removeprefix(folder).partition(b"/") for key in keys]
            known = len(names)
            names.update(name.decode(errors="replace") for name, _, _ in found)
            if len(keys) < OTHERS_MAX or len(names) == known:
                break
            name, slash, _ = found[-1]  # go on after its keys: "0" follows "/"
            body["key"] = range_of(folder + name + (b"0" if slash else b"\0"))["key"]
        return {each for each in names if folder + each.encode() + b"/" != self._prefix}

    def pending_error(self) -> str:
        """See `WatchSession.pending_error`: `open` itself reports errors at once."""
        return ""

    def wait(self, timeout_s: float) -> bool:
        """See `WatchSession.wait`."""
        until_s = monotonic_s() + timeout_s
        while True:
            now_s = monotonic_s()
            due_s = self._reopen_due_s if self._stream is None else self._check_due_s
            if now_s >= due_s:
                if self._stream is not None:
                    if self._check():
                        return True
                    continue
                self._watch()
                log.debug("watch at %s from revision=%d", self._gateway.member, self._revision)
                return True
            if now_s >= until_s:
                return False
            woken, has_messages = self._poll(min(until_s, due_s) - now_s)
            if woken:
                self._woken.recv(4096)
                return False
            if has_messages and self._take_messages():
                return True

    def close(self) -> None:
        """See `WatchSession.close`."""
        self._close_watch()
        self._gateway.close()
        self._waker.close()
        self._woken.close()

    def wake(self) -> None:
        """See `WatchSession.wake`. It also ends the present request."""
        self._gateway.interrupt()
        with contextlib.suppress(OSError):  # closed, or full of earlier wakes
            self._waker.send(b"\0")

    # -- inside -------------------------------------------------------------------------

    def _close_watch(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()

    def _poll(self, seconds: float) -> tuple[bool, bool]:
        """Wait; return whether `wake` was called, and whether the watch has messages."""
        stream = self._stream
        with selectors.DefaultSelector() as selector:
            selector.register(self._woken, selectors.EVENT_READ)
            if stream is not None:
                selector.register(stream, selectors.EVENT_READ)
                if stream.ready:
                    seconds = 0.0
            readable = [key.fd for key, _ in selector.select(seconds)]
        has_messages = stream is not None and (stream.ready or stream.fileno() in readable)
        return self._woken.fileno() in readable, has_messages

    def _read_range(self, body: dict[str, object]) -> Answer:
        """Return keys together with the revision at which they were read."""
        answer = self._gateway.ask("/v3/kv/range", body)
        if answer.header.revision <= 0:
            self._close_watch()
            raise RegistryError(
                f"etcd {self._gateway.member}: answers without the store's revision"
            )
        return answer

    def _read_all(self) -> None:
        """Read all keys, and open a watch from there on if there is none."""
        answer = self._read_range(range_of(self._prefix))
        revision = answer.header.revision
        keys = answer.kvs
        if len(keys) > WATCHED_KEYS_MAX:
            raise RegistryError(
                f"{len(keys)} keys below {self._prefix!r}, at most {WATCHED_KEYS_MAX}"
            )
        if revision < self._revision:
            self._close_watch()  # the store was restored from a backup: its revisions start over
        self._copy = {each.key: self._endpoint(each.key, each.value) for each in keys}
        self._read_revision = self._revision = revision
        self._read_s = monotonic_s()
        if self._stream is None:
            self._watch()

    def _watch(self) -> None:
        """Open a watch of what follows the copy.

        It starts with the newest revision that a watch has sent, not with the one after it: etcd
        splits long revisions, and only a part may have arrived.
        """
        now_s = monotonic_s()
        self._reopen_due_s = now_s + REOPEN_S
        self._check_due_s = now_s + self._quiet_s
        start = max(self._revision, self._read_revision + 1)
        prefix, end = base64_of(self._prefix), base64_of(end_of(self._prefix))
        self._stream = self._gateway.watch(prefix, end, start)

    def _take_messages(self) -> bool:
        """Apply the watch's messages; return whether the copy has changed."""
        assert self._stream is not None
        self._check_due_s = monotonic_s() + self._quiet_s
        try:
            messages = self._stream.take()
        except RegistryError as exc:
            log.debug("%s", exc)
            self._close_watch()
            return False
        changed = False
        for message in messages:
            for change in message.changes:
                changed |= self._apply(change)
            if message.compacted:
                log.debug("revisions before %d are compacted; reading all", message.compacted)
                self._close_watch()
                self._read_all()
                return True
            if message.ended:
                log.debug("etcd ends the watch: %s", message.ended)
                self._close_watch()
                break
        return changed

    def _apply(self, change: Change) -> bool:
        """Apply one change to the copy; return whether the copy differs now."""
        key = change.key
        if change.revision <= self._read_revision or not key.startswith(self._prefix):
            return False
        self._revision = max(self._revision, change.revision)
        before = self._copy.get(key)
        if change.value is None:
            self._copy.pop(key, None)
            return before is not None
        if len(self._copy) >= WATCHED_KEYS_MAX and key not in self._copy:
            raise RegistryError(f"more than {WATCHED_KEYS_MAX} keys below {self._prefix!r}")
        self._copy[key] = self._endpoint(key, change.value)
        return self._copy[key] != before

    def _check(self) -> bool:
        """Compare the copy with the store; return True if it was out of date and was read again.

        The request is small: the number of keys, and the first one that is newer than the copy.
        """
        assert self._stream is not None
        body = range_of(
            self._prefix, keys_only=True, limit="1", min_mod_revision=str(self._revision + 1)
        )
        try:
            answer = self._read_range(body)
        except RegistryError:
            self._close_watch()
            raise
        self._check_due_s = monotonic_s() + self._quiet_s
        if self._poll(0.0)[1]:
            return False  # messages have arrived meanwhile: they may explain the difference
        if answer.kvs or answer.count != len(self._copy) or answer.header.revision < self._revision:
            log.info("the watch at etcd %s misses changes; reading all", self._stream.member)
            self._close_watch()
            self._read_all()
            return True
        if self._gateway.member is not self._stream.member:
            self._close_watch()  # another member had to answer: the watched one does not
        return False

    def _endpoint(self, key: bytes, value: bytes) -> Endpoint | None:
        """Return the server of a key; None, with one warning, if its value is unreadable."""
        try:
            return self._layout.endpoint(value)
        except RegistryError as exc:
            entry = (key, value[:64])
            if entry not in self._warned and len(self._warned) < WARNED_MAX:
                self._warned.add(entry)
                log.warning("ignored key %r: %s", key, exc)
            return None


def registrar(target: Target, settings: ServerSettings) -> SessionRegistrar:
    """Return the server's end of etcd. See `open_registrar`.

    Raises:
        ConfigError: an option of the target, or the file that it names, is invalid.
    """
    layout_of(target)
    credentials_of(options_of(target))
    tls = tls_of(target, settings)
    return SessionRegistrar(target.text, lambda: EtcdAnnounceSession(target, tls))


def resolver(target: Target, service: str, settings: ClientSettings) -> SessionResolver:
    """Return the client's end of etcd. See `open_resolver`.

    Raises:
        ConfigError: an option of the target, or the file that it names, is invalid.
    """
    layout_of(target)
    credentials_of(options_of(target))
    tls = tls_of(target, settings)
    warned: set[tuple[bytes, bytes]] = set()
    return SessionResolver(
        target.text,
        service,
        lambda: EtcdWatchSession(target, service, warned, tls=tls),
        state_folder(settings.state_dir),
    )
