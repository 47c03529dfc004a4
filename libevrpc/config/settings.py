"""All settings: name, default, purpose and range of each.

Settings are checked when the object is made, and never change afterwards. Units are part of the
names: `_s` seconds, `_bytes` bytes, `_percent` percent. `loading.py` finds the values;
tools/generate/settings.py writes config/*.ini and docs/reference/configuration.md from this file.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from libevrpc.config import rules
from libevrpc.config.base import Settings as Settings
from libevrpc.config.base import rules_of as rules_of
from libevrpc.config.origins import canonical_origin
from libevrpc.config.rules import BODY_BYTES_LEAST, KIB, MIB, require

WORKERS_MAX = 4096

VOTE_RETRY_MIN_S = 0.1
"""Shortest time until a center sends its vote again."""

WIRE_NAMES = (
    "prpc",
    "mprpc",
    "mprpc-be",
    "tinyrpc",
    "tinyrpc-http",
    "geerpc",
    "geerpc-http",
    "grpc",
)
"""The protocols of the client."""

CODEC_NAMES = ("gob", "json", "msgpack")
"""How bodies are written in the protocols of TinyRPC and gee-rpc."""

JSON_NAMES = ("auto", "proto", "camel")
"""Spellings of the field names of protobuf messages in JSON."""

BALANCER_NAMES = ("p2c", "round_robin", "random", "weighted", "vnode", "lars")
"""The built-in balancers; a program may pass a class of its own instead."""


def _probe_listen(program: str) -> Any:
    """Declare the setting `probe_listen` of a server or a center."""
    return rules.setting(
        "",
        "address of a further port, which serves only /health/live and /health/ready in plain"
        f" HTTP. It is open while the {program} starts and stops. If empty, there is no such port",
    )


@dataclass(frozen=True, slots=True)
class ServerSettings(Settings):
    """Settings of one `RpcServer`: section `[server]`, variables `LIBEVRPC_SERVER_*`."""

    SECTION: ClassVar[str] = "server"

    listen: tuple[str, ...] = rules.setting(
        ("127.0.0.1:9998",), "addresses to listen on: `host:port`, `[v6]:port` or `unix:///path`"
    )
    advertise: str = rules.setting(
        "",
        "address that the server registers for clients to connect to. If empty, it is taken from"
        " the first `listen` address",
    )
    threads: int = rules.count(
        2, "number of event loop threads, which share the connections", at_most=64
    )
    workers: int = rules.count(
        32, "number of worker threads, which run the handlers", at_most=WORKERS_MAX
    )
    queue_max: int = rules.count(
        1024,
        "maximum number of calls waiting for a worker. Further calls fail with RESOURCE_EXHAUSTED"
        " (2004)",
    )
    concurrency_max: tuple[str, ...] = rules.setting(
        (),
        "maximum number of concurrent calls of each method: a number, `auto` for an adaptive"
        " limit, or 0 for no limit. Further calls fail with RESOURCE_EXHAUSTED (2004). Methods and"
        " services can have their own limits, as in `auto, Stock.count=8, Health=0`",
    )
    processes: int = rules.count(
        1,
        "number of server processes. If there are several, each also listens on and registers a"
        " port of its own: the first `listen` port plus 1, plus 2 and so on",
        at_most=256,
    )
    wires: tuple[str, ...] = rules.setting(
        ("all",),
        "protocols to accept besides PRPC, on the same port. `all` means every installed protocol"
        " except `geerpc` and `mprpc-be`, which must be named. If empty, only PRPC is accepted."
        " After `install()`, a server of edition 0.4 accepts gRPC, and only the others named here",
    )
    json_names: str = rules.setting(
        "auto",
        "spelling of field names when a protobuf reply is sent as JSON. `proto` follows the"
        " .proto file, and `camel` is lowerCamelCase. `auto` uses `proto` for brpc's clients"
        " (ContentType.JSON, or brpc's User-Agent over HTTP) and `camel` for all others",
        choices=JSON_NAMES,
    )
    json_unknown: str = rules.setting(
        "ignore",
        "what to do with a JSON field that the protobuf message does not have",
        choices=("ignore", "refuse"),
    )
    client_timeout_s: float = rules.span(
        30.0,
        "time after which a silent client is disconnected. This applies only to clients that send"
        " heartbeats",
        0.1,
    )
    call_timeout_max_s: float = rules.span(
        3600.0,
        "maximum duration of a call, whatever deadline its caller sets. 0 means no limit",
        0.0,
    )
    body_bytes_max: int = rules.size(64 * MIB, "maximum size of a message body", BODY_BYTES_LEAST)
    header_bytes_max: int = rules.size(64 * KIB, "maximum size of a message header")
    inflated_bytes_max: int = rules.size(64 * MIB, "maximum size of a body after decompression")
    keep_freed_bytes: int = rules.keep_freed()
    calls_per_connection_max: int = rules.count(
        1024,
        "maximum number of calls in flight on one connection. Further calls fail with"
        " RESOURCE_EXHAUSTED (2004)",
    )
    unsent_bytes_max: int = rules.size(
        64 * MIB,
        "size of the replies waiting to be sent on one connection above which further calls of"
        " the same methods wait to be started. All connections together may exceed it by 32 times"
        " this size. Beyond that, calls fail with RESOURCE_EXHAUSTED (4008)",
    )
    unsent_pause_bytes: int = rules.size(
        4 * MIB,
        "the server takes no requests from a connection while more than this is waiting for its"
        " socket, or is held by the requests that wait because of `unsent_bytes_max`",
    )
    connections_max: int = rules.count(
        20_000, "maximum number of open connections. Further connections are closed at once"
    )
    idle_timeout_s: float = rules.span(
        0.0, "time after which a connection without calls is closed. 0 means never", 0.0
    )
    connection_age_max_s: float = rules.span(
        0.0,
        "age, give or take a tenth, at which the server asks a client to replace its connection."
        " 0 means never",
        0.0,
    )
    handshake_timeout_s: float = rules.span(
        30.0,
        "time within which a new connection must send its first message. 0 means no limit. Unless"
        " you set it, each 64 KiB of a message that needs no token start the time anew",
        0.0,
    )
    half_request_timeout_s: float = rules.span(
        30.0,
        "a request must be complete within this time after its first byte. Unless you set it, each"
        " 64 KiB from an authenticated peer start the time anew",
    )
    stalled_write_timeout_s: float = rules.span(
        30.0, "a connection is closed if its peer reads nothing of its replies for this long"
    )
    drain_s: float = rules.span(10.0, "how long a stopping server waits for running calls", 0.0)
    inline_warn_s: float = rules.span(
        0.005, "an inline handler that runs longer than this is logged"
    )
    slow_call_s: float = rules.span(0.1, "a call that takes longer than this is shown at /rpcz")
    monitor_pages: bool = rules.setting(
        True, "serve /status, /connections, /rpcz, /metrics and /docs"
    )
    log_calls: bool = rules.setting(
        False, "log a line for each request and each reply (logger libevrpc.calls.server)"
    )
    switch_interval_s: float = rules.span(
        0.0005,
        "value that the server passes to `sys.setswitchinterval` when it starts, so that busy"
        " handlers do not delay the event loops. The interval is left unchanged if this is 0 or"
        " the program has set its own. The last server that stops restores it",
        0.0,
    )
    registry: str = rules.setting("", "registries to register with, separated by spaces")
    report_s: float = rules.span(1.0, "how often the server reports its load to the centers", 0.1)
    weight: float = rules.setting(
        1.0, "the server's share of the calls, relative to the weights of other servers", 0.01, 65.0
    )
    tags: tuple[str, ...] = rules.setting(
        (), "labels by which clients can prefer the server, such as `zone=a`"
    )
    limit: int = rules.count(
        0,
        "maximum number of calls that each client should have in flight at this server, published"
        " through the registry. 0 means no limit",
        0,
    )
    state_dir: str = rules.setting(
        "", "folder for data that survives a restart. If empty, the user's state folder is used"
    )
    token_file: str = rules.token_file("sent to centers and required from callers")
    tls: str = rules.tls()
    tls_cert_file: str = rules.tls_cert_file()
    tls_key_file: str = rules.tls_key_file()
    tls_ca_file: str = rules.setting(
        "", "PEM file of the CAs that issue the certificates of clients and centers"
    )
    tls_client_cert: str = rules.tls_client_cert()
    registry_tls: str = rules.registry_tls()
    allow: tuple[str, ...] = rules.setting(
        (),
        "access rules, which name the identities that may call a method or service, as in"
        " `Stock.count=billing shop, Stock=*, *=admin`. Once there is a rule, every call that no"
        " rule allows is denied",
    )
    security: str = rules.security(
        "with `loopback`, the server needs a token or client certificates to listen on an address"
        " that other machines can reach. `none` turns this check off"
    )
    stream_buffer_bytes_max: int = rules.stream_buffer()
    share_percent: float = rules.setting(
        0.0,
        "fixed percentage of its services' calls that the server receives, whatever the load."
        " Calls with a key follow a weight derived from it. With 0, the weight decides",
        0.0,
        100.0,
    )
    adapt_weight: bool = rules.setting(
        True,
        "let the centers adjust the server's weight to its load. If false, the weight is fixed,"
        " so load changes do not move its keys",
    )
    admins: tuple[str, ...] = rules.setting(
        (),
        "names of the tokens or client certificates that may run `libevrpc drain`, `resume`,"
        " `weight` and `share`. If empty, the server refuses these commands",
    )
    ready_check_s: float = rules.span(1.0, "how often the `ready_check` function is called", 0.01)
    reuse_port: bool = rules.setting(
        False, "let other programs of the same user listen on the same ports (SO_REUSEPORT)"
    )
    process_timeout_s: float = rules.span(
        10.0,
        "with several processes, the time after which a frozen process is killed and replaced. A"
        " process that computes without releasing the GIL gets six times as long. Must be at least"
        " 3, or 0 for never",
        0.0,
    )
    report_timeout_s: float = rules.span(
        1.0,
        "how long a center may take to answer a report before the server tries the next one."
        " Connecting may take half of it. If you raise it, add as much to the centers' `expiry_s`",
        0.1,
    )
    ping_interval_s: float = rules.span(
        0.0,
        "time within which the server pings a quiet connection of PRPC, gRPC or server-sent events."
        " Set it below the idle timeout of your proxy, so that quiet streams survive. With"
        " `idle_timeout_s`, only connections with calls are pinged. 0 means no pings",
        0.0,
    )
    probe_listen: str = _probe_listen("server")
    cors_origins: tuple[str, ...] = rules.setting(
        (),
        "origins whose web pages may call the server and read its replies, such as"
        " `https://app.example.com`",
    )
    ping_timeout_s: float = rules.span(
        0.0,
        "time within which a gRPC client must answer a ping, or its calls are cancelled. With it, a"
        " client that sends nothing for `ping_interval_s` is pinged too. 0 means no limit",
        0.0,
    )
    connection_age_grace_s: float = rules.span(
        0.0,
        "time after `connection_age_max_s` at which a connection is closed, even with calls in"
        " flight. 0 means no limit",
        0.0,
    )
    asyncio_reads: bool = rules.setting(
        False,
        "let the asyncio loop of async handlers read the connections while it is busy with calls,"
        " which saves CPU time. A blocked asyncio loop then delays other calls by up to 20 ms."
        " Edition 0.4 turns it on",
    )
    ready_needs_registry: bool = rules.setting(
        False,
        "fail readiness probes until each registry has confirmed the server's first registration."
        " Later outages of a registry do not affect the probes. Edition 0.4 turns it on if there"
        " is a registry",
    )
    decoded_bytes_max: int = rules.decoded_bytes()
    edition: str = rules.edition()
    stuck_s: float = rules.span(
        0.0,
        "time after which a process fails its probes, and a child process is replaced, if all its"
        " workers have outlived their deadlines or its asyncio loop is blocked. One stalled"
        " database can then take out every server. 0 means never",
        0.0,
    )
    process_memory_bytes_max: int = rules.setting(
        0,
        "with several processes, the resident memory above which a process is replaced, without a"
        " failed call. 0 means no limit",
        0,
    )

    def check_together(self) -> None:
        """See `Settings.check_together`. Not for users."""
        require(bool(self.listen), "listen: at least one address", "listen")
        for origin in self.cors_origins:
            text = f"cors_origins: {origin!r} is no origin; write one as https://app.example.com"
            require(bool(canonical_origin(origin)), f"{text}, without a path or *", "cors_origins")
        require(
            not 0.0 < self.process_timeout_s < 3.0,  # a process reports once a second
            f"process_timeout_s = {self.process_timeout_s:g}: must be 0, or at least 3",
            "process_timeout_s",
        )
        require(
            (self.tls, self.tls_client_cert) != ("off", "required"),
            "tls_client_cert = required: no client has a certificate with tls = off; change one",
            "tls_client_cert",
            "tls",
        )
        require(
            self.unsent_pause_bytes <= self.unsent_bytes_max,
            f"unsent_pause_bytes = {self.unsent_pause_bytes}: must be at most unsent_bytes_max"
            f" ({self.unsent_bytes_max})",
            "unsent_pause_bytes",
            "unsent_bytes_max",
        )
        require(
            self.body_bytes_max <= self.unsent_bytes_max,
            f"body_bytes_max = {self.body_bytes_max}: must be at most unsent_bytes_max"
            f" ({self.unsent_bytes_max}), or the longest reply could not be sent",
            "body_bytes_max",
            "unsent_bytes_max",
        )


@dataclass(frozen=True, slots=True)
class ClientSettings(Settings):
    """Settings of one `RpcClient`: section `[client]`, variables `LIBEVRPC_CLIENT_*`."""

    SECTION: ClassVar[str] = "client"

    wire: str = rules.setting(
        "prpc", "protocol in which the client calls its servers", choices=WIRE_NAMES
    )
    timeout_s: float = rules.span(5.0, "default timeout of a unary call, including its retries")
    stream_timeout_s: float = rules.span(3600.0, "default timeout of a whole streaming call")
    pass_deadline: bool = rules.setting(
        True, "let calls made by a handler inherit the deadline of the incoming call"
    )
    pass_metadata: tuple[str, ...] = rules.setting(
        (), "metadata keys that calls made by a handler copy from the incoming call"
    )
    connect_timeout_s: float = rules.span(
        1.0,
        "timeout for connecting, shared by all addresses of a host name. A center may take twice"
        " as long to answer, up to half of `timeout_s`, and at least 2 s",
    )
    resolve_timeout_s: float = rules.span(2.0, "timeout for resolving a host name")
    retries_max: int = rules.count(
        3,
        "maximum number of retries of one call. Retries go to other servers if there are any",
        0,
        100,
    )
    retry_budget_percent: float = rules.setting(
        20.0,
        "retries allowed as a percentage of recent calls, in addition to ten per second. Calls"
        " that reached no server, or that a stopping server refused, are retried outside this"
        " budget. With 0, only those calls are retried",
        0.0,
        100.0,
    )
    hedge_after_s: float = rules.span(
        0.0,
        "time after which an unanswered idempotent call is also sent to a second server. 0 turns"
        " hedging off",
        0.0,
    )
    hedge_percent: float = rules.setting(
        10.0, "maximum percentage of eligible calls that are hedged", 0.0, 100.0
    )
    eject_outliers: bool = rules.setting(
        True, "send only probe calls to a server that fails more often or is slower than the others"
    )
    balancer: str = rules.setting(
        "p2c", "algorithm that chooses the server for each call", choices=BALANCER_NAMES
    )
    prefer_tags: tuple[str, ...] = rules.setting(
        (),
        "tags of the preferred servers, most important first, as in `zone=a, region=eu`. Other"
        " servers are called only while no preferred server is usable",
    )
    set_aside_min_s: float = rules.span(
        0.1,
        "how long the client avoids a failing server at first. The time doubles if the server"
        " keeps failing",
    )
    set_aside_max_s: float = rules.span(
        30.0, "maximum time for which the client avoids a failing server before trying it again"
    )
    pull_min_s: float = rules.span(
        30.0, "minimum interval between periodic requests for the cluster map"
    )
    pull_max_s: float = rules.span(
        60.0, "maximum interval between periodic requests for the cluster map"
    )
    long_poll: bool = rules.setting(
        True,
        "keep a request open at a center to learn of changes at once, in addition to the periodic"
        " requests",
    )
    body_bytes_max: int = rules.size(64 * MIB, "maximum size of a message body", BODY_BYTES_LEAST)
    header_bytes_max: int = rules.size(64 * KIB, "maximum size of a message header")
    inflated_bytes_max: int = rules.size(64 * MIB, "maximum size of a body after decompression")
    keep_freed_bytes: int = rules.keep_freed()
    calls_per_connection_max: int = rules.count(
        1024,
        "maximum number of calls in flight on one connection. Further calls fail with"
        " RESOURCE_EXHAUSTED (2004). In edition 0.4, blocking and awaited calls wait instead",
    )
    unsent_bytes_max: int = rules.size(
        64 * MIB,
        "maximum size of the requests waiting to be sent on one connection. Further blocking and"
        " awaited calls wait. Futures and one-way calls fail with RESOURCE_EXHAUSTED (1011)",
    )
    compress: str = rules.setting(
        "none",
        "compression of requests. PRPC supports all choices, gRPC all but `snappy`, and other"
        " protocols only `none`",
        choices=("none", "gzip", "zlib", "snappy"),
    )
    checksum: bool = rules.setting(False, "send a CRC-32C with each request (PRPC only)")
    log_calls: bool = rules.setting(
        False, "log a line for each request and each reply (logger libevrpc.calls.client)"
    )
    codec: str = rules.setting(
        "gob", "encoding of messages in the protocols of TinyRPC and gee-rpc", choices=CODEC_NAMES
    )
    handle_timeout_s: float = rules.span(
        0.0,
        "how long a TinyRPC or gee-rpc server may work on a call. The client sends this value"
        " when it connects. 0 means no limit",
        0.0,
    )
    state_dir: str = rules.setting(
        "", "folder for data that survives a restart. If empty, the user's state folder is used"
    )
    token_file: str = rules.token_file("sent to every server and center that is called")
    tls: str = rules.setting(
        "auto",
        "whether to use TLS. `auto` requires TLS once a TLS file or `tls_server_name` is set",
        choices=("auto", "off", "required"),
    )
    tls_ca_file: str = rules.setting(
        "",
        "PEM file of the CAs that issue the servers' certificates. If empty, the system's CAs are"
        " trusted",
    )
    tls_cert_file: str = rules.tls_cert_file()
    tls_key_file: str = rules.tls_key_file()
    tls_server_name: str = rules.setting(
        "",
        "name expected in the servers' certificates. If empty, it is the host that the client"
        " connects to",
    )
    registry_tls: str = rules.registry_tls()
    stream_buffer_bytes_max: int = rules.stream_buffer()
    tls_dns_identity: str = rules.setting(
        "name",
        "what the certificates of a `dns://` target must contain. `name` is the name in the"
        " target. `address` is the address that DNS returned, which lets DNS choose the identity",
        choices=("name", "address"),
    )
    even_keys: bool = rules.setting(
        False,
        "spread the keys of calls evenly by weight where no center assigns them. It sends most keys"
        " to other servers, so all clients of a service need the same value",
    )
    eager_requests: bool = rules.setting(
        False,
        "send requests over PRPC as early as gRPC does. Later calls then pass the long request of a"
        " future or an awaited call, and a stream takes messages before the server has accepted it."
        " Edition 0.4 turns it on",
    )
    spread_processes: bool = rules.setting(
        False,
        "ask each listed server for its processes, and spread the calls over their own ports"
        " (PRPC only). Otherwise, the shared port of a server leads to one process",
    )
    decoded_bytes_max: int = rules.decoded_bytes()
    edition: str = rules.edition()

    def check_together(self) -> None:
        """See `Settings.check_together`. Not for users."""
        for low, high in (
            ("set_aside_min_s", "set_aside_max_s"),
            ("pull_min_s", "pull_max_s"),
        ):
            require(
                getattr(self, low) <= getattr(self, high),
                f"{low} = {getattr(self, low)}: must be at most {high} ({getattr(self, high)})",
                low,
                high,
            )
        for tag in self.prefer_tags:
            right = spelled_tags(tag)
            text = f"prefer_tags: {tag!r} is not one tag; write {right or 'zone=a'}"
            require(bool(tag) and tag == right, text, "prefer_tags")
        text = f"spread_processes: only wire = prpc can ask for processes, not {self.wire}"
        require(self.wire == "prpc" or not self.spread_processes, text, "spread_processes", "wire")
        plain = self.compress == "none" and not self.checksum
        text = f"wire = {self.wire}: only prpc has room for compress and checksum"
        if self.wire == "grpc":
            plain = self.compress != "snappy" and not self.checksum
            text = "wire = grpc: has neither snappy nor a checksum"
        require(plain or self.wire == "prpc", text, "wire", "compress", "checksum")


@dataclass(frozen=True, slots=True)
class ClientSection(ClientSettings):
    """All of the section `[client]`.

    `ClientSettings` lacks the target, since programs write `RpcClient(target, **asdict(settings))`.
    """

    target: str = rules.setting(
        "",
        "where a client that is given no target finds its servers, such as `center://host:8899`."
        " The variable LIBEVRPC_TARGET sets it too",
    )


@dataclass(frozen=True, slots=True)
class CenterSettings(Settings):
    """Settings of one center: section `[center]`, variables `LIBEVRPC_CENTER_*`."""

    SECTION: ClassVar[str] = "center"

    peer_bind: str = rules.setting(
        "", "host to listen on for other centers. If empty, the host in the centers list is used"
    )
    client_bind: str = rules.setting(
        "",
        "host to listen on for servers and clients. If empty, the host in the centers list is used",
    )
    data_dir: str = rules.setting(
        "", "folder for durable state. If empty, the user's state folder is used"
    )
    heartbeat_s: float = rules.center_span(
        0.1, "how often the leader sends heartbeats to its followers"
    )
    lease_s: float = rules.center_span(
        0.3,
        "a leader that gets no answers from a quorum for this long stops claiming to lead. It must"
        " exceed the round trip between centers plus `heartbeat_s`",
    )
    patience_s: float = rules.center_span(
        0.5,
        "a follower that gets no heartbeat for this long starts an election, and a leader without"
        " answers steps down. After pauses, centers wait up to 2.5 s for some minutes",
    )
    finalize_wait_s: float = rules.center_span(
        0.05, "how long an election with a winner waits for a better candidate", 0.0
    )
    vote_retry_max_s: float = rules.center_span(
        1.6, "maximum time before a vote is sent again", VOTE_RETRY_MIN_S
    )
    publish_batch_s: float = rules.center_span(
        0.02, "how long the leader collects registrations to publish them in one cluster map", 0.0
    )
    report_s: float = rules.center_span(
        1.0,
        "how often the leader compares loads and adjusts weights. The center expects reports at"
        " this interval, which each server sets with its own `report_s`",
        0.1,
    )
    expiry_s: float = rules.center_span(
        3.0,
        "a server that does not report for this long is removed. It gets a few seconds more after"
        " centers were away",
    )
    slow_start_s: float = rules.center_span(
        30.0, "a new server's weight grows to its full value over this time", 0.0
    )
    suspect_percent: float = rules.setting(
        30.0,
        "if more than this percentage of the servers fall silent at once, the center keeps them"
        " as suspects, because the fault may be its own. 100 turns this off",
        1.0,
        100.0,
    )
    suspect_max_s: float = rules.center_span(
        60.0, "maximum time for which silent servers are kept as suspects"
    )
    assignment: str = rules.setting(
        "slots", "how virtual nodes are assigned to servers", choices=("slots", "ring")
    )
    key_file: str = rules.setting(
        "", "file with this center's secret key, needed if the centers list has public keys"
    )
    token_file: str = rules.token_file("required from servers and clients")
    tls: str = rules.tls()
    tls_cert_file: str = rules.tls_cert_file()
    tls_key_file: str = rules.tls_key_file()
    tls_ca_file: str = rules.setting(
        "", "PEM file of the CAs that issue the certificates of clients and centers"
    )
    tls_client_cert: str = rules.tls_client_cert()
    list_generation: int = rules.count(
        1, "version of the centers list. Raise it by one with each change of the list"
    )
    threads: int = rules.count(2, "number of event loop threads that serve clients", at_most=64)
    security: str = rules.security(
        "with `loopback`, centers on other machines need keys, and a token or client"
        " certificates. `none` turns this check off"
    )
    log_level: str = rules.log_level()
    clients_max: int = rules.count(
        20_000,
        "maximum number of clients that wait at this center for a change. Further clients poll"
        " every 5 s. The same limit applies separately to xDS streams",
        at_most=400_000,
    )
    xds: bool = rules.setting(
        False, "serve xDS to gRPC clients, on the port for servers and clients"
    )
    register: tuple[str, ...] = rules.setting(
        (),
        "rules that name the identities that may register and withdraw the servers of a service,"
        " as in `Stock=stock, *=ops`. Once there is a rule, identities that no rule names are"
        " read-only",
    )
    probe_listen: str = _probe_listen("center")

    def check_together(self) -> None:
        """See `Settings.check_together`. Not for users."""
        require(
            2 * self.heartbeat_s <= self.lease_s,
            f"heartbeat_s = {self.heartbeat_s}: must be at most half of lease_s"
            f" ({self.lease_s}), or the lease ends between two heartbeats",
            "heartbeat_s",
            "lease_s",
        )
        for low, high, why in (
            ("lease_s", "patience_s", "or two leaders could overlap"),
            ("report_s", "expiry_s", "or servers expire between two reports"),
            ("expiry_s", "suspect_max_s", "or no server is ever a suspect"),
        ):
            first, second = getattr(self, low), getattr(self, high)
            text = f"{low} = {first}: must be below {high} ({second}), {why}"
            require(first < second, text, low, high)


_LARS_SECURITY = (
    "with `loopback`, addresses that other machines can reach are refused, because Lars has"
    " no authentication. `none` turns this check off"
)
_DATABASE = (
    "path of an SQLite file, or `mysql://USER:PASSWORD@HOST:PORT/DATABASE`. If empty, lars.db"
    " in the user's state folder is used"
)


@dataclass(frozen=True, slots=True)
class AgentSettings(Settings):
    """Settings of a Lars agent: section `[agent]`, variables `LIBEVRPC_AGENT_*`."""

    SECTION: ClassVar[str] = "agent"

    listen: str = rules.setting("127.0.0.1:8888", "address of the first of three UDP ports")
    routes: tuple[str, ...] = rules.setting(
        ("127.0.0.1:7778",),
        "address of each route service, separated by commas. The agent uses one at a time",
    )
    reporter: tuple[str, ...] = rules.setting(
        ("127.0.0.1:7779",),
        "address of each reporter, separated by commas. If empty, nothing is reported",
    )
    ip_order: str = rules.setting(
        "host",
        "byte order of IP addresses between the agent and its callers. Use `network` for clients"
        " that copy the number into an in_addr without htonl",
        choices=("host", "network"),
    )
    caller: str = rules.setting(
        "",
        "this host's IPv4 address in reports. If empty, the local address of the connection to"
        " the reporter is used",
    )
    probe_num: int = rules.count(10, "number of requests between two probes of overloaded hosts")
    init_succ_cnt: int = rules.count(
        180, "success count with which an idle host starts each window", 0
    )
    init_err_cnt: int = rules.count(5, "error count with which an overloaded host starts", 0)
    err_rate: float = rules.setting(
        0.1, "error rate above which an idle host becomes overloaded", 0, 1
    )
    succ_rate: float = rules.setting(
        0.92, "success rate above which an overloaded host becomes idle", 0, 1
    )
    contin_err_limit: int = rules.count(
        10, "number of consecutive errors that make a host overloaded"
    )
    contin_succ_limit: int = rules.count(
        10, "number of consecutive successes that make a host idle"
    )
    window_err_rate: float = rules.setting(
        0.7,
        "error rate over a whole window, not counting `init_succ_cnt`, that makes a host"
        " overloaded",
        0.01,
        1,
    )
    idle_timeout_s: float = rules.span(
        15.0, "length of the window in which an idle host's results are counted"
    )
    overload_timeout_s: float = rules.span(15.0, "an overloaded host is idle again after this time")
    update_timeout_s: float = rules.span(
        15.0,
        "how often the agent requests a route that is in use, in addition to receiving pushed"
        " changes",
        0.01,
    )
    route_wait_s: float = rules.span(
        0.5, "how long the first requests for a module wait for its route", 0.0
    )
    routes_timeout_s: float = rules.span(
        3.0, "time after which the agent switches from a silent route service to the next one", 0.1
    )
    report_s: float = rules.span(2.0, "how long results are collected for one report", 0.01)
    modules_max: int = rules.count(
        50_000, "maximum number of modules. Requests for further modules get return code 2"
    )
    security: str = rules.security(_LARS_SECURITY)
    report_counts: str = rules.setting(
        "increments",
        "what a report contains. libevrpc's reporter needs `increments`, the calls since the last"
        " report. The original Lars reporter needs running `totals`",
        choices=("increments", "totals"),
    )


@dataclass(frozen=True, slots=True)
class RoutesSettings(Settings):
    """Settings of a Lars route service: section `[routes]`, variables `LIBEVRPC_ROUTES_*`."""

    SECTION: ClassVar[str] = "routes"

    listen: str = rules.setting("127.0.0.1:7778", "address to listen on, as `host:port`")
    database: str = rules.setting("", _DATABASE, secret=True)
    registry: str = rules.setting(
        "",
        "registries to read servers from, separated by spaces. A server joins a module with the"
        " tag `lars=MODID.CMDID`",
    )
    token_file: str = rules.token_file("sent to the registries")
    threads: int = rules.count(
        1, "number of event loop threads, which share the connections", at_most=64
    )
    poll_s: float = rules.span(
        1.0,
        "how often to check the database for a new version, and the registries for new services",
        0.01,
    )
    reload_s: float = rules.span(
        10.0, "how often all routes are reloaded, even if the version has not changed", 0.01
    )
    start_wait_s: float = rules.span(
        5.0, "how long the service waits at startup for the database and the registries", 0.0
    )
    subscriptions_max: int = rules.count(
        100_000,
        "maximum number of modules that one connection may request. A connection that requests"
        " more is closed",
    )
    security: str = rules.security(_LARS_SECURITY)


@dataclass(frozen=True, slots=True)
class ReporterSettings(Settings):
    """Settings of a Lars reporter: section `[reporter]`, variables `LIBEVRPC_REPORTER_*`."""

    SECTION: ClassVar[str] = "reporter"

    listen: str = rules.setting("127.0.0.1:7779", "address to listen on, as `host:port`")
    database: str = rules.setting("", _DATABASE, secret=True)
    writers: int = rules.count(3, "number of threads that write to the database", at_most=64)
    flush_s: float = rules.span(1.0, "how often each writer thread writes to the database", 0.01)
    queue_max: int = rules.count(
        100_000,
        "maximum number of rows (module, host, caller) waiting for one writer. Reports for"
        " further rows are dropped and counted",
    )
    history_s: float = rules.setting(
        86400.0, "how long the history of calls is kept", 3600.0, 366 * 86400.0
    )
    alert_window_s: float = rules.span(
        10.0, "length of the window whose reports are compared with the alert thresholds", 0.01
    )
    alert_calls_min: int = rules.count(
        10, "minimum number of calls in a window for its error rate to count"
    )
    alert_err_rate: float = rules.setting(
        0.1, "error rate of a module above which an alert is logged. 1 turns this alert off", 0, 1
    )
    alert_overloaded: int = rules.count(
        1,
        "number of a module's overloaded hosts, at one agent, at which an alert is logged. 0"
        " turns this alert off",
        0,
    )
    alert_modules: tuple[str, ...] = rules.setting(
        (),
        "alert thresholds for individual modules, each written `MODID.CMDID:ERR_RATE:OVERLOADED`,"
        " as in `1.1:0.05:2, 7.3:1:0`",
    )
    security: str = rules.security(_LARS_SECURITY)


KINDS: Mapping[str, type[Settings]] = {
    kind.SECTION: kind
    for kind in (
        ServerSettings,
        ClientSection,
        CenterSettings,
        AgentSettings,
        RoutesSettings,
        ReporterSettings,
    )
}


def requested_keep_bytes(settings: ServerSettings | ClientSettings) -> int | None:
    """Return `keep_freed_bytes` if the user has set it, even to its default; otherwise None."""
    if "keep_freed_bytes" in settings.given_names():
        return settings.keep_freed_bytes
    return None


def is_set_by_user(settings: Settings, name: str) -> bool:
    """Return True if a setting was given, even its default, or has another value."""
    default = next(each.default for each in dataclasses.fields(settings) if each.name == name)
    return name in settings.given_names() or getattr(settings, name) != default


def tls_mode(settings: ServerSettings | ClientSettings | CenterSettings) -> str:
    """Return the setting `tls`, with `auto` decided."""
    if settings.tls != "auto":
        return settings.tls
    asks = getattr(settings, "tls_client_cert", "") in ("required", "optional")
    files = settings.tls_cert_file, settings.tls_key_file, settings.tls_ca_file
    return "required" if any((*files, getattr(settings, "tls_server_name", ""), asks)) else "off"


def registry_tls_mode(settings: ServerSettings | ClientSettings) -> str:
    """Return `required` or `off`: the setting `tls` for the connections to centers."""
    mode = tls_mode(settings) if settings.registry_tls == "auto" else settings.registry_tls
    return "required" if mode == "required" else "off"


def spelled_tags(text: str) -> str:
    """Return tags in their normal spelling: "zone = a region=eu" becomes "zone=a, region=eu"."""
    return ", ".join(re.sub(r"\s*=\s*", "=", text).replace(",", " ").split())
