"""The settings of a center."""

from dataclasses import dataclass
from typing import ClassVar

from libevrpc.config import rules
from libevrpc.config.base import Settings
from libevrpc.config.choices import ClientCert, LogLevel, PortTls, Security
from libevrpc.config.rules import require

VOTE_RETRY_MIN_S = 0.1
"""Shortest time until a center sends its vote again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CenterSettings(Settings):
    """Settings of one center: section `[center]`, variables `LIBEVRPC_CENTER_*`."""

    SECTION: ClassVar[str] = "center"

    data_dir: str = rules.setting(
        "", "folder for durable state. If empty, the user's state folder is used"
    )
    list_generation: int = rules.count(
        1, "version of the centers list. Raise it by one with each change of the list"
    )
    key_file: str = rules.setting(
        "", "file with this center's secret key, needed if the centers list has public keys"
    )
    token_file: str = rules.token_file("required from servers and clients")
    register: tuple[str, ...] = rules.setting(
        rules.UNSET,
        "rules that name the identities that may register and withdraw the servers of a service,"
        " as in `Stock=stock, *=ops`. Once there is a rule, identities that no rule names are"
        " read-only",
    )
    tls_cert_file: str = rules.tls_cert_file()
    tls_key_file: str = rules.tls_key_file()
    tls_ca_file: str = rules.setting(
        "", "PEM file of the CAs that issue the certificates of clients and centers"
    )
    xds: bool = rules.setting(
        False, "serve xDS to gRPC clients, on the port for servers and clients"
    )
    log_level: LogLevel = rules.log_level()

    peer_bind: str = rules.setting(
        "", "host to listen on for other centers. If empty, the host in the centers list is used"
    )
    client_bind: str = rules.setting(
        "",
        "host to listen on for servers and clients. If empty, the host in the centers list is used",
    )
    probe_listen: str = rules.probe_listen()
    security: Security = rules.security(
        "with `loopback`, centers on other machines need keys, and a token or client"
        " certificates. `none` turns this check off"
    )
    tls: PortTls = rules.tls()
    tls_client_cert: ClientCert = rules.tls_client_cert()
    clients_max: int = rules.count(
        20_000,
        "maximum number of clients that wait at this center for a change. Further clients poll"
        " instead. The same limit applies separately to xDS streams",
        at_most=400_000,
    )
    threads: int = rules.count(2, "number of event loop threads that serve clients", at_most=64)

    expiry_s: float = rules.center_span(
        3.0,
        "a server that does not report for this long is removed. It gets a few seconds more after"
        " centers were away, and while they are overloaded",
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
    report_s: float = rules.center_span(
        1.0,
        "how often the leader compares loads and adjusts weights. The center expects reports at"
        " this interval, which each server sets with its own `report_s`",
        0.1,
    )
    slow_start_s: float = rules.center_span(
        30.0, "a new server's weight grows to its full value over this time", 0.0
    )
    publish_batch_s: float = rules.center_span(
        0.02, "how long the leader collects registrations to publish them in one cluster map", 0.0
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
        "a follower that gets no heartbeat for this long starts an election, and a leader"
        " without answers steps down. After pauses, centers wait longer for a while",
    )
    finalize_wait_s: float = rules.center_span(
        0.05, "how long an election with a winner waits for a better candidate", 0.0
    )
    vote_retry_max_s: float = rules.center_span(
        1.6, "maximum time before a vote is sent again", VOTE_RETRY_MIN_S
    )

    def _check_together_(self) -> None:
        """See `Settings._check_together_`."""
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
