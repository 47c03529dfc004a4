"""The settings of the agent, the route service and the reporter of Lars."""

from dataclasses import dataclass
from typing import ClassVar, get_args

from libevrpc.config import rules
from libevrpc.config.base import Settings
from libevrpc.config.choices import IpOrder, ReportCounts, Security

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
    ip_order: IpOrder = rules.setting(
        "host",
        "byte order of IP addresses between the agent and its callers. Use `network` for clients"
        " that copy the number into an in_addr without htonl",
        choices=get_args(IpOrder),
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
    security: Security = rules.security(_LARS_SECURITY)
    report_counts: ReportCounts = rules.setting(
        "increments",
        "what a report contains. libevrpc's reporter needs `increments`, the calls since the last"
        " report. The original Lars reporter needs running `totals`",
        choices=get_args(ReportCounts),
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
    security: Security = rules.security(_LARS_SECURITY)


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
    security: Security = rules.security(_LARS_SECURITY)
