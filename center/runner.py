"""One running center: its threads, and how they pass work to the node.

The thread `center-main` owns the node and every ZeroMQ socket. Slow work is done elsewhere, so that
no heartbeat is late: `center-disk` decodes whole maps and writes the record, `center-plan` makes
maps, `center-encode` encodes whole ones for other centers, `center-ask` asks silent centers for
their list, `center-dial-N` connects to servers, `libevrpc-resolve-HOST` resolves a name,
`center-polls` answers waiting clients, `center-overview` collects figures from the other centers,
`libevrpc-asyncio` serves xDS clients, `libevrpc-probes` answers on `probe_listen`. The loops of an
`RpcServer` answer all other requests from a snapshot. These threads reach the node by its
`Mailbox`.
"""

import contextlib
import logging
import math
import os
import queue
import random
import threading
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, assert_never

from center.centers_list import CentersList
from center.core.events import (
    Action,
    AskForList,
    Dial,
    Event,
    ListAnswer,
    Log,
    LogLevel,
    MapCommitted,
    NodeStatus,
    Persist,
    Persisted,
    PersistFailed,
    Plan,
    Planned,
    PlannedMap,
    RoleChanged,
    Send,
    Tick,
    Timing,
)
from center.core.map_state import MapState
from center.core.members import SERVERS_MAX
from center.core.messages import State
from center.core.node import Node
from center.core.planning import SlotPlanner
from center.core.record import MapRecord, Record, Voters
from center.core.weights import WeightPolicy
from center.mailbox import Item, Mailbox, StatusRequest
from center.monitoring.exchange import OVERVIEW
from center.monitoring.figures import Figures
from center.monitoring.history import History
from center.monitoring.overview import TROUBLE, Overview
from center.peers.bus import Bus, public_key
from center.peers.keys import open_key_ring
from center.precedence import Precedence
from center.serving.access import asks_for_certificates, check_rules
from center.serving.dials import Dials
from center.serving.long_polls import LongPolls
from center.serving.served_snapshot import ServedSnapshot
from center.serving.service import WAIT_MAX_S, CenterService, status_message
from center.store import Store
from libevrpc import Deferred, RpcServer
from libevrpc.clock import boottime_s, unix_us
from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.derived import tls_mode
from libevrpc.config.loading import FILE_PLACE, INTERNAL
from libevrpc.config.rule_file import RuleFile
from libevrpc.config.rules import UNSET
from libevrpc.errors import ConfigError, Errno, EvrpcError, ProtocolError
from libevrpc.gen import center_pb2
from libevrpc.net.addresses import format_address
from libevrpc.net.serial_thread import SerialThread
from libevrpc.observe.failures import get_logger
from libevrpc.protocols.http.messages import HttpReply, HttpRequest
from libevrpc.protocols.http.pages import MonitorPage
from libevrpc.server.monitoring.digest import read_failures
from libevrpc.server.server import parts_of

if TYPE_CHECKING:
    from center.monitoring.monitor import ClusterView
    from center.xds.service import Discovery
    from libevrpc.server.probe_port import ProbePort


log = get_logger(__name__)

JOIN_S = 5.0
"""How long `stop` waits for the node's thread."""
JOB_JOIN_S = 5.0
"""How long it waits for each thread that runs jobs."""
ASK_TIMEOUT_S = 1.0
"""How long another center may take to answer at its port for clients."""

TURN_S = 0.02
"""How long items of the mailbox are handled before messages of other centers have their turn."""
COLLECT_S = 0.09
"""Repeated reports are collected for this long, and at most twice as long. It is a little less than
the usual heartbeat, which wakes the thread anyway."""
COLLECTS_PER_EXPIRY_MIN = 20
"""With a short `expiry_s`, they are collected for a shorter time."""
MARK_DELAY_S = 0.05
"""The mark of a commit is written this much later, so that clients get the map first. A map that
follows within this time is written instead, and does not wait for the disk twice."""

STATUS_S = 0.1
"""Requests for the status within this span get the same one."""
STATUS_SHARE = 0.1
"""The span is longer if making a status would take more than this share of the node's time."""
BODY_BYTES_MAX = 8 << 20
"""Longest message on the client port; a map is at most half of it."""
REQUEST_BYTES_MAX = 1 << 20
"""Longest request after decompression."""
SWITCH_INTERVAL_S = 0.003
"""With the 0.5 ms of other servers, a center under a fleet takes twice as long for a new map."""
HELD_WARN_S = 0.25
"""A handler that takes longer is logged. Ours take microseconds; on a busy machine less than this
would cause warnings about which nothing can be done."""

_LEVELS = {
    LogLevel.DEBUG: logging.DEBUG,
    LogLevel.INFO: logging.INFO,
    LogLevel.WARNING: logging.WARNING,
    LogLevel.ERROR: logging.ERROR,
}
_CENTER = center_pb2.DESCRIPTOR.services_by_name["Center"]


def timing_of(settings: CenterSettings) -> Timing:
    """Return the node's time spans as configured.

    Raises:
        ConfigError: two contradict each other.
    """
    return Timing(
        heartbeat_s=settings.heartbeat_s,
        lease_s=settings.lease_s,
        patience_s=settings.patience_s,
        finalize_s=max(settings.finalize_wait_s, 0.001),
        retry_max_s=settings.vote_retry_max_s,
        batch_s=max(settings.publish_batch_s, 0.001),
        round_s=settings.report_s,
        expire_s=settings.expiry_s,
        suspect_s=settings.suspect_max_s,
        suspect_ratio=settings.suspect_percent / 100.0,
    )


# Work for other threads ---------------------------------------------------------------------------


def write_record(
    store: Store, persist: Persist, like: MapState | None = None
) -> Persisted | PersistFailed:
    """Decode the map of a record if it has arrived whole, and write the record durably."""
    try:
        decode_map(persist.record.map, like)
        store.write(persist.record)
    except OSError as exc:
        return PersistFailed(persist.token, exc.strerror or str(exc))
    except Exception as exc:  # as MemoryError: the node waits for a result
        log.exception("writing the record failed")
        return PersistFailed(persist.token, f"{type(exc).__name__}: {exc}")
    return Persisted(persist.token)


def plan_map(plan: Plan) -> Planned:
    """Make the next map."""
    try:
        made = plan.job.run()
    except Exception as exc:  # the node waits for a result, and can lead without a new map
        log.exception("planning the map failed")
        made = PlannedMap(None, error=f"map not published: {type(exc).__name__}: {exc}")
    return Planned(plan.token, made)


def decode_map(record: MapRecord | None, like: MapState | None = None) -> None:
    """Decode a map before the node needs it; an unreadable one is logged when it is used."""
    if record is not None:
        with contextlib.suppress(ProtocolError):
            record.state(like)


def encode_map(send: Send, record: MapRecord) -> Send:
    """Encode the map in a message, and return the message."""
    try:
        record.encode()
    except Exception:  # as MemoryError: the node's thread waits for a result
        log.exception("encoding the map failed")
    return send


def credentials_of(settings: CenterSettings) -> dict[str, Any]:
    """Return the arguments of a client with which a center calls a center."""
    names = ("token_file", "tls_cert_file", "tls_key_file", "tls_ca_file")
    tls = "required" if tls_mode(settings) == "required" else "off"
    # With `registry_tls`, the files may stay beside `off`; `Exchange` may switch to them.
    modes = {"tls": tls, "registry_tls": "required", "tls_server_name": ""}
    return {name: getattr(settings, name) for name in names} | modes


def _connections_for(settings: CenterSettings) -> dict[str, Any]:
    """Return the limit of connections, with room for all servers and for clients that back off."""
    if "LIBEVRPC_SERVER_CONNECTIONS_MAX" in os.environ:
        return {}
    clients = (3 if settings.xds else 2) * settings.clients_max
    return {"connections_max": max(20_000, clients + SERVERS_MAX)}


def ask_for_list(peer: int, address: str, token_file: str, **tls: Any) -> ListAnswer:
    """Ask a center at its port for clients for the centers in its list."""
    from libevrpc import RpcClient  # imported here because few centers ever need it

    try:
        with RpcClient(address, token_file=token_file, **tls, **INTERNAL) as client:
            request = center_pb2.StatusRequest()
            status = client.stub(_CENTER).Status(request, timeout_s=ASK_TIMEOUT_S)
    except EvrpcError as exc:  # no answer, or the token file is unreadable by now
        level = logging.WARNING if getattr(exc, "errno", 0) == Errno.TLS else logging.DEBUG
        log.log(level, "cannot ask center %d at %s for its list: %s", peer, address, exc)
        return ListAnswer(peer, None)
    return ListAnswer(peer, tuple((each.id, each.address) for each in status.centers))


# The center ---------------------------------------------------------------------------------------


class Runner:
    """A center in this process. `start` and `stop` from one thread; other methods are thread-safe.

    Args:
        center_id: own id, in `centers`.
        centers: the list.
        settings: see config/center.ini.
        data_dir: folder of the durable record.
        new_cluster: vote although the disk is empty.
        on_end: called once on the node's thread when it ends, for whatever reason.
        probes: the port of `probe_listen`, which `stop` closes.

    Raises:
        ConfigError: wrong id, folder or address.
    """

    def __init__(
        self,
        center_id: int,
        centers: CentersList,
        settings: CenterSettings,
        data_dir: Path,
        *,
        new_cluster: bool = False,
        on_end: Callable[[], object] | None = None,
        probes: ProbePort | None = None,
    ) -> None:
        self._id = center_id
        self._me = centers.center(center_id)
        self._list = centers
        self._settings = settings
        self._key_ring = open_key_ring(centers, center_id, settings.key_file, public_key)
        self._addresses = {each.id: each.client_address for each in centers.centers}
        self._snapshot = ServedSnapshot(self._addresses)
        self._status: NodeStatus | None = None
        self._status_until_s = 0.0
        self._sent_status: tuple[NodeStatus, bool, center_pb2.StatusResponse] | None = None
        self._precedence = Precedence()
        self.give_way = self._precedence.give_way
        self._figures = Figures(settings.expiry_s)
        self._planner: Callable[[], SlotPlanner | None] = lambda: None
        self._overview = self._make_overview()
        self._history = History(self._overview.note_changes)
        self._stopping = False
        self._stopped = False
        self._failure: BaseException | None = None
        self._bound = threading.Event()
        self._started = threading.Event()
        self._on_end = on_end
        self._probes = probes
        with settings.located("data_dir"):
            self._store = Store(data_dir, center_id)
        try:
            with settings.located("data_dir"):
                self._node = self._make_node(data_dir, new_cluster)
            self._polls = LongPolls(self.snapshot, settings.clients_max)
            self._xds = self._make_xds() if settings.xds else None
            self._server = self._make_server()
        except BaseException:
            self._store.close()
            raise
        self._mailbox = Mailbox()
        self._disk = SerialThread("center-disk", linger_s=None)
        self._plans = SerialThread("center-plan", linger_s=None)
        self._encodings = SerialThread("center-encode", linger_s=None)
        self._asks = SerialThread("center-ask", linger_s=None)
        self._resolving = False
        self._write_s = math.inf  # when to begin the requested write at the latest
        self._encoding_for: set[int] = set()  # the centers whose message waits for its map
        self._dials = Dials(self._mailbox.put)
        self._main = threading.Thread(target=self._run, name="center-main", daemon=True)

    def prefix_cluster_id(self, prefix: str) -> None:
        """See `Node.prefix_cluster_id`. Before `start`."""
        self._node.prefix_cluster_id(prefix)

    def _make_overview(self) -> Overview:
        return Overview(
            self.snapshot,
            self._figures,
            {each: address for each, address in self._addresses.items() if each != self._id},
            credentials_of(self._settings),
            tls_optional=tls_mode(self._settings) == "optional",
            planner=lambda: self._planner(),
        )

    def _make_node(self, data_dir: Path, new_cluster: bool) -> Node:
        loaded = self._store.load()
        if loaded.damaged:
            log.warning("the stored record is damaged and not used: %s", loaded.damaged)
        settings = self._settings
        voters = Voters(
            tuple(sorted(self._addresses.items())),
            self._list.digest(settings.list_generation),
            settings.list_generation,
            tuple((each.id, each.peer_address) for each in self._list.centers),
        )
        if loaded.record is not None:
            _require_same_list(loaded.record, voters, data_dir)
            decode_map(loaded.record.map)
        return Node(
            self._id,
            voters,
            loaded.record,
            boottime_s(),
            rng=random.SystemRandom(),
            planner=self._make_planner,
            timing=timing_of(settings),
            damaged=bool(loaded.damaged),
            new_cluster=new_cluster,
        )

    def _make_planner(self) -> SlotPlanner:
        planner = SlotPlanner(
            weights=WeightPolicy(slow_start_s=self._settings.slow_start_s),
            usage_of=self._figures.usage_of,
            unix_us=unix_us,
            loads_of=self._figures.slot_loads_of,
        )
        self._planner = weakref.ref(planner)  # its memory is freed when the leadership ends
        return planner

    def _make_xds(self) -> Discovery:
        from center.xds.service import Discovery  # it loads asyncio, which takes memory

        return Discovery(self.snapshot, self.give_way, self._settings.clients_max)

    def _make_server(self) -> RpcServer:
        settings = self._settings
        make: Callable[..., RpcServer] = RpcServer if self._xds is None else self._xds.make_server
        server = make(
            format_address(settings.client_bind or self._me.host, self._me.client_port),
            threads=settings.threads,
            workers=1,
            processes=1,  # whatever the environment sets for the servers of this host
            keep_freed_bytes=0,  # long maps are rare, and a center is to stay small
            switch_interval_s=SWITCH_INTERVAL_S,
            security=settings.security,
            token_file=settings.token_file or UNSET,
            tls=settings.tls,
            tls_cert_file=settings.tls_cert_file or UNSET,
            tls_key_file=settings.tls_key_file,
            tls_ca_file=settings.tls_ca_file or UNSET,
            tls_client_cert=settings.tls_client_cert,
            allow=UNSET,
            admins=(),
            **_connections_for(settings),
            concurrency_max=(),
            connection_age_max_s=0.0,
            registry="",
            ready_needs_registry=False,
            probe_listen="",  # the center has its own setting, and opens that port earlier
            wires=("http",),  # for the pages; it takes 2 MB of memory
            drain_s=0.0,
            body_bytes_max=BODY_BYTES_MAX,
            inflated_bytes_max=REQUEST_BYTES_MAX,
            inline_warn_s=HELD_WARN_S,
            slow_call_s=2 * WAIT_MAX_S,
            **INTERNAL,
        )
        service = CenterService(self.snapshot, self._polls, self, self._figures, settings=settings)
        server.add_service(service, inline=True)
        if FILE_PLACE in settings.places():
            rule_file = RuleFile(settings, ("register",), check_rules, service.apply_rules)
            parts_of(server).threads.rule_file = rule_file
        server.add_service({"Figures": self._overview.answer}, OVERVIEW, inline=True)
        server.add_service({"Trouble": self._overview.answer_trouble}, TROUBLE, inline=True)
        self._overview.failures = partial(read_failures, parts_of(server).threads)
        server.pages.remove(["/health"])
        server.pages.add("/health", self._health, public=True)
        server.pages._probes_["/health/ready"] = self._health
        server.pages._withhold_("docs")  # A center's methods are for libevrpc alone.
        if server.settings.monitor_pages:
            paths = "/", "/cluster", "/service", "/targets"
            server.pages._monitors_ |= dict.fromkeys(paths, MonitorPage(self._page))
            server.pages._menu_.insert(0, "cluster")
            server.pages._metrics_.append(lambda: self._view().metrics())
            if asks_for_certificates(settings):
                from center.monitoring.relay import Relay, relayed_link  # It loads OpenSSL.

                relay = Relay(settings, self.snapshot)
                server.pages._monitors_["/server"] = MonitorPage(relay.page, relays=True)
                self._overview.link = relayed_link
        return server

    def _view(self) -> ClusterView:
        """Wait for the node's status. On the thread that makes pages; an exception is a 500."""
        from center.monitoring.monitor import (
            ClusterView,  # pages take memory only where they are read
        )

        answers: queue.SimpleQueue[NodeStatus] = queue.SimpleQueue()
        self.request_status(lambda status, _: answers.put(status))
        status = answers.get(timeout=JOIN_S)
        streams = None if self._xds is None else self._xds.streams
        return ClusterView(status, self._snapshot, self._polls.clients, self._overview, streams)

    def _page(self, request: HttpRequest) -> HttpReply:
        return self._view().page(request, self._history, self._server.pages._menu_)

    def _health(self, request: HttpRequest) -> HttpReply:
        """Answer a health check: 200 while this center leads or follows, else 503."""
        snapshot = self._snapshot
        return HttpReply.text(200 if snapshot.has_leader else 503, self._state_text(snapshot))

    def _why_not_ready(self) -> str:
        """Return why the readiness probe of `probe_listen` fails, or an empty text."""
        snapshot = self._snapshot
        if self._stopping:
            return "stopping"
        return "" if snapshot.has_leader else self._state_text(snapshot)

    def _state_text(self, snapshot: ServedSnapshot) -> str:
        return ": ".join(filter(None, (snapshot.state.name.lower(), self._node.trouble)))

    # Any thread -----------------------------------------------------------------------------

    def snapshot(self) -> ServedSnapshot:
        """Return what is served now."""
        return self._snapshot

    @property
    def address(self) -> str:
        """Address of the client port, once started."""
        return self._server.address

    @property
    def failed(self) -> bool:
        """Whether the node's thread ended by an exception, which is in the log."""
        return self._failure is not None

    def connections(self) -> int:
        """Return how many connections the client port has; an xDS stream counts as another one."""
        return self._server.statistics().connections + (self._xds.streams if self._xds else 0)

    def submit(self, event: Event) -> bool:
        """Pass an event of a server to the node; return False if too many wait."""
        return self._mailbox.offer(event)

    def note_reporter(self, address: str, peer: str) -> None:
        """Note that the server at `address` reported on the connection from `peer`."""
        self._dials.note_reporter(address, peer)

    def request_status(self, answer: Callable[[NodeStatus, bool], object]) -> bool:
        """Call `answer` on the node's thread with its status and whether it may claim to lead.

        Return False if too many requests wait.
        """
        return self._mailbox.offer(StatusRequest(answer))

    def send_status(self, deferred: Deferred) -> bool:
        """Answer `deferred` with the node's status; return False if too many requests wait."""

        def answer(status: NodeStatus, leads: bool) -> None:
            self._polls.post(lambda: deferred.reply(self._status_response(status, leads)))

        return self.request_status(answer)

    def _status_response(self, status: NodeStatus, leads: bool) -> center_pb2.StatusResponse:
        """Return the response for a status, made once for all requests. On `center-polls`."""
        sent = self._sent_status
        if sent is None or sent[0] is not status or sent[1] is not leads:
            served = self._snapshot.map
            live = () if served is None or status.leader is None else served.centers
            message = status_message(status, leads, live)
            self._figures.add_to(message)
            sent = self._sent_status = (status, leads, message)
        return sent[2]

    # Start and stop -------------------------------------------------------------------------

    def start(self) -> None:
        """Start every thread; return once the client port accepts connections. Once.

        Raises:
            ConfigError: an address cannot be listened on.
        """
        self._main.start()
        self._bound.wait()
        try:
            if self._failure is not None:
                raise self._failure
            self._server.start()
        except BaseException:
            self.stop()
            raise
        self._polls.start()
        for thread in (self._disk, self._plans, self._encodings, self._asks):
            # A job starts the thread. If the system refused it later, the node would run the jobs.
            thread.run(lambda: None)
        self._overview.start()
        if self._probes is not None:
            self._probes.why_not_ready = self._why_not_ready
        self._started.set()

    def stop(self) -> None:
        """Leave the cluster and end every thread. Any number of times."""
        if self._stopped:
            return
        self._stopped = True
        self._stopping = True
        self._mailbox.wake()
        started = self._started.is_set()
        self._started.set()
        if self._main.ident is not None:
            self._main.join(JOIN_S)  # it closes the connections: the others elect at once
        if started:
            self._polls.stop()
            self._overview.stop()
        self._server.stop(0.0)
        ended = not self._main.is_alive() and not self._resolving
        if started:
            ended &= self._plans.join(JOB_JOIN_S)
            ended &= self._encodings.join(JOB_JOIN_S)
            ended &= self._asks.join(JOB_JOIN_S)
            # The writing thread unlocks the folder: a write may take longer than `stop` waits.
            self._disk.run(self._store.close)
            if not self._disk.join(JOB_JOIN_S):
                log.warning("a write hangs; the data folder is in use until it ends")
                ended = False
        else:
            self._store.close()
        self._dials.close()
        if self._probes is not None:
            self._probes.close()
        if ended:  # else a thread may still use the mailbox, which closes with the last of them
            self._mailbox.close()

    # The thread `center-main` ---------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._open_and_serve()
        except ConfigError as exc:
            self._failure = exc
        except Exception as exc:
            log.exception("the center's node failed; it stops serving")
            self._failure = exc
        finally:
            self._precedence.busy = False
            self._bound.set()
            self._stop_serving()
            if self._on_end is not None:
                self._on_end()

    def _stop_serving(self) -> None:
        """Send servers and clients to other centers, since the node has ended."""
        self._snapshot = replace(self._snapshot, state=State.LOOKING, leader=None)
        if self._started.is_set() and not self._stopping:
            self._snapshot_changed()
            self._server.stop(0.0)

    def _open_and_serve(self) -> None:
        settings = self._settings
        bus = Bus(
            self._id,
            format_address(settings.peer_bind or self._me.host, self._me.peer_port),
            {each.id: each.peer_address for each in self._list.centers if each.id != self._id},
            self._mailbox.fileno(),
            heartbeat_s=settings.heartbeat_s,
            patience_s=settings.patience_s,
            key_ring=self._key_ring,
            wake=self._mailbox.wake,
        )
        try:
            self._bound.set()
            self._started.wait()
            if not self._stopping:  # stopped if the client port could not be opened
                self._serve(bus)
        finally:
            self._resolving = not bus.close()

    def _serve(self, bus: Bus) -> None:
        node, mailbox = self._node, self._mailbox
        items: deque[Item] = deque()
        if node.served is not None:
            self._publish(node.served)
        self._carry_out(bus, node.step(Tick(), boottime_s()))
        collect_s = min(COLLECT_S, self._settings.expiry_s / COLLECTS_PER_EXPIRY_MIN)
        collected_s = boottime_s()
        while not self._stopping:
            bus.flush()
            if node.awaits_write or boottime_s() >= self._write_s:
                self._begin_write()
            due_s = min(node.next_deadline_s(), self._write_s, collected_s + 2 * collect_s)
            self._precedence.busy = False
            woken = bus.wait(0.0 if items else due_s - boottime_s())
            self._precedence.busy = True
            if woken and not items:
                mailbox.clear_wakeup()
            for link in bus.links():
                self._carry_out(bus, node.step(link, boottime_s()))
            for message in bus.messages():
                self._carry_out(bus, node.step(message, boottime_s()))
            if not items:
                items.extend(mailbox.take())
                if boottime_s() >= collected_s + collect_s:
                    collected_s = boottime_s()
                    items.extend(mailbox.take_repeated())
            self._handle(bus, items)
            now_s = boottime_s()
            if now_s >= node.next_deadline_s():
                self._carry_out(bus, node.step(Tick(), now_s))
                if self._status is not None and now_s >= self._status_until_s:
                    self._status = self._sent_status = None  # megabytes for ten thousand servers
        self._begin_write()

    def _run_job(self, thread: SerialThread, job: Callable[[], Item]) -> None:
        """Pass the result of `job`, which must not raise, to the node. The node limits the jobs."""
        thread.run(lambda: self._mailbox.put(job()))

    def _begin_write(self) -> None:
        if self._write_s < math.inf:
            persist = self._node.extend_write()
            self._run_job(
                self._disk, partial(write_record, self._store, persist, self._snapshot.map)
            )
        self._write_s = math.inf

    def _handle(self, bus: Bus, items: deque[Item]) -> None:
        """Handle items for up to TURN_S, at least one."""
        node = self._node
        now_s = boottime_s()
        until_s = now_s + TURN_S
        while items:
            item = items.popleft()
            if isinstance(item, StatusRequest):
                item.answer(self._node_status(now_s), node.may_claim(now_s))
            elif isinstance(item, Send):
                self._encoding_for.discard(item.to)
                if _map_to_encode(item) is None:
                    self._send(bus, item)
            else:
                self._carry_out(bus, node.step(item, now_s))
            now_s = boottime_s()
            if now_s >= until_s:
                return

    def _node_status(self, now_s: float) -> NodeStatus:
        """Return the node's status, kept for a while: for ten thousand servers it takes 0.1 s."""
        if self._status is None or now_s >= self._status_until_s:
            self._status = self._node.snapshot(now_s)
            cost_s = boottime_s() - now_s
            self._status_until_s = now_s + max(STATUS_S, cost_s / STATUS_SHARE)
        return self._status

    def _carry_out(self, bus: Bus, actions: list[Action]) -> None:
        committed = []
        for action in actions:
            match action:
                case Send():
                    self._send(bus, action)
                case Persist():
                    self._write_s = boottime_s() + MARK_DELAY_S
                case Plan():
                    self._run_job(self._plans, partial(plan_map, action))
                case Dial(address, session):
                    self._dials.dial(address, session)
                case AskForList(peer):
                    own = credentials_of(self._settings)
                    self._run_job(
                        self._asks, partial(ask_for_list, peer, self._addresses[peer], **own)
                    )
                case MapCommitted(record):
                    committed.append(record)
                case RoleChanged(state, leader, _):
                    self._history.add_role(action)
                    self._snapshot = replace(self._snapshot, state=state, leader=leader)
                    self._status = None  # it may claim to lead in an epoch that has ended
                    self._snapshot_changed()
                case Log(level, text):
                    log.log(_LEVELS[level], "%s", text)
                    self._history.add_message(level.name, text)
                case _:
                    assert_never(action)
        for record in committed:
            if self._snapshot.state is State.LEADING:
                bus.flush()  # first, since the followers wait for the commit
            self._publish(record)

    def _send(self, bus: Bus, send: Send) -> None:
        """Send a message, once its whole map is encoded. The node repeats one that is dropped."""
        record = _map_to_encode(send)
        if record is None:
            bus.send(send.to, self._node.incarnation, send.message)
        elif send.to not in self._encoding_for:
            self._encoding_for.add(send.to)
            self._run_job(self._encodings, partial(encode_map, send, record))

    def _publish(self, record: MapRecord) -> None:
        """Serve a committed map."""
        try:
            state = record.state()
        except ProtocolError:
            log.exception("committed map cannot be read stamp=%s", record.stamp)
            return
        self._snapshot = self._snapshot.with_map(record)
        self._snapshot_changed()
        self._polls.post(partial(self._history.add_map, state))  # after the clients

    def _snapshot_changed(self) -> None:
        self._polls.snapshot_changed()
        if self._xds is not None:
            self._xds.snapshot_changed()


def _map_to_encode(send: Send) -> MapRecord | None:
    record: MapRecord | None = getattr(send.message, "map", None)
    return None if record is None or record.is_encoded else record


def _require_same_list(record: Record, voters: Voters, folder: Path) -> None:
    """Check that the record was written under this centers list or the one before it.

    Raises:
        ConfigError: it was not.
    """
    if record.fits(voters):
        return
    known = record.list_generation
    if voters.generation > known + 1:
        raise ConfigError(
            f"data folder {folder} is of list_generation {known}, this list of"
            f" {voters.generation}: a center that missed a change of the list, or comes back,"
            f" starts with an empty folder; if this is the next change, list_generation ="
            f" {known + 1}"
        )
    raise ConfigError(
        f"data folder {folder} belongs to another centers list; set data_dir, or, if the"
        f" list was changed on purpose, list_generation = {known + 1}"
    )
