"""The table of all rules in which the editions and earlier releases differ.

The setting `edition` chooses the rules of one server or client. `LIBEVRPC_COMPAT` adds those of an
earlier release to a whole process. Code asks whether a named `Rule` holds, never for a version.

A released edition never changes, so a better default becomes a row of a new edition.
tools/generate/settings.py writes the tables of docs/reference/editions.md and docs/upgrade
from these rows.
"""

import os
from collections.abc import Mapping
from enum import Enum
from typing import Literal, NamedTuple, get_args

from libevrpc.errors import ConfigError

__all__: list[str] = []  # programs set a setting or a variable, and import nothing

Edition = Literal["0.2", "0.3", "0.4"]
EDITIONS: tuple[Edition, ...] = get_args(Edition)
"""The oldest comes first."""
DEFAULT_EDITION: Edition = "0.3"
"""No rule holds in this edition: each row describes a difference from it."""
VARIABLE = "LIBEVRPC_COMPAT"


class Difference(NamedTuple):
    """One row of the table. Its texts are in Markdown, and links start from the row's page.

    Attributes:
        side: the programs whose edition decides.
        case: the situation that the rule is for.
        rule: what happens where the rule holds.
        otherwise: what happens elsewhere.
        advice: what a program changes when it moves from the older behaviour to the newer one.
        edition: of the editions that have the rule, the nearest to the default; empty for none.
        release: the newest value of `LIBEVRPC_COMPAT` that turns the rule on, if any does.
        is_silent: a program that relies on the older behaviour gets no error.
    """

    side: str
    case: str
    rule: str
    otherwise: str
    advice: str
    edition: str = ""
    release: str = ""
    is_silent: bool = False


class Rule(Enum):
    """A behaviour that differs from that of the default edition.

    Attributes:
        editions: those that have the rule. Later editions keep a new rule, and earlier ones have
            an old rule too.
    """

    # -- edition 0.4 --------------------------------------------------------------------

    ONLY_MARKED_CONVERTERS = Difference(
        "Server",
        "A server's interceptor converts or changes a result",
        "Only a marked [converter](../howto/interceptors.md#convert-results) runs before the"
        " reply is encoded. Later changes must go through `call.response`",
        "The server [guesses](#interceptors-without-the-edition) which interceptors convert, and"
        " also sends later changes of the result",
        "Mark converters with `@libevrpc.converter`. Flush a database session before the handler"
        " returns",
        edition="0.4",
        is_silent=True,
    )
    SENDS_UNSET_FIELDS = Difference(
        "Client",
        "A Pydantic [model in an argument](types.md#models-in-arguments) has an unset field",
        "The handler gets the caller's default. The field counts as set if the server's default"
        " differs",
        "The handler gets the server's default",
        "Upgrade the servers first. For partial updates, give both sides the same defaults",
        edition="0.4",
        is_silent=True,
    )
    KEEPS_EXCLUDED_FIELDS = Difference(
        "Client",
        "A model in an argument has a field with `exclude=True` and a default",
        "The field is not sent",
        "The field is sent if it can be encoded",
        "Do not exclude a field that the handler needs",
        edition="0.4",
        is_silent=True,
    )
    SERVE_SPAWNS = Difference(
        "Server",
        "`libevrpc serve` [starts several processes](processes.md#start-methods)",
        "It spawns them",
        "It forks them if that seems safe",
        "Pass `--start-method fork` to share what the import has made",
        edition="0.4",
        is_silent=True,
    )
    INSTALLED_SERVES_ONLY_GRPC = Difference(
        "Server",
        "A [grpcio server](grpcio.md) runs on libevrpc through `libevrpc run` or `install()`",
        "Its ports serve only the program's methods over gRPC",
        "**Its ports also serve monitoring pages, metrics, descriptions and the other protocols**."
        " They serve PRPC whatever `wires` says",
        "Turn on what you need with `monitor_pages` and `wires`",
        edition="0.4",
    )
    INSTALLED_STOP_LEAVES_HANDLERS = Difference(
        "Server",
        "Such a grpcio server stops, and its grace period is over",
        "`stop` does not wait for cancelled handlers",
        "`stop` waits a few seconds for them",
        "Shut down the thread pool to wait for them",
        edition="0.4",
        is_silent=True,
    )
    ASYNCIO_READS = Difference(
        "Server",
        "`asyncio_reads` is not given",
        "It is on: a busy [asyncio loop](../howto/asyncio.md) reads the connections itself",
        "It is off",
        "Turn it off if something blocks the asyncio loop",
        edition="0.4",
        is_silent=True,
    )
    EVENTS_SHARE_WRITES = Difference(
        "Server",
        "An async handler yields [server-sent events](http.md#bursts) in quick succession",
        "The events may wait until the handler next awaits",
        "Each event is written at once",
        "Add `await asyncio.sleep(0)` before work that blocks the loop",
        edition="0.4",
        is_silent=True,
    )
    READY_NEEDS_REGISTRY = Difference(
        "Server",
        "`ready_needs_registry` is not given",
        "It is on: the server is [not ready](server.md#readiness-and-the-registry) until it has"
        " registered",
        "It is off: the server is ready even if its registry refuses it",
        "Turn it off to be ready without the registry",
        edition="0.4",
    )
    EAGER_REQUESTS = Difference(
        "Client",
        "`eager_requests` is not given",
        "It is on: over PRPC, a short call can pass an earlier"
        " [long request](limits.md#eager-requests)",
        "It is off: a thread's calls arrive in order, and a stream's messages wait until the"
        " server accepts it",
        "If one call must start after another, wait for the first",
        edition="0.4",
        is_silent=True,
    )
    REFUSES_EXCESS_CALLS = Difference(
        "Server",
        "A server is so [overloaded](../howto/overload.md) that waiting calls miss their deadlines",
        "The excess is refused early with RESOURCE_EXHAUSTED",
        "The excess ends with DEADLINE_EXCEEDED",
        "Handle both statuses alike",
        edition="0.4",
    )
    CALLS_TAKE_TURNS = Difference(
        "Server",
        "Calls of several methods or connections wait for a worker",
        "The methods and connections take turns",
        "The calls start in order of arrival",
        "If one call must start after another, wait for the first",
        edition="0.4",
        is_silent=True,
    )
    LIMITS_ASYNC_HANDLERS = Difference(
        "Server",
        "The calls of an async method without a `concurrency_max` pile up",
        "An adaptive limit refuses the calls that would be late",
        "All calls start, and may miss their deadlines",
        "Set `concurrency_max` to 0 for a method that must never be refused",
        edition="0.4",
    )
    CALLS_WAIT_FOR_A_PLACE = Difference(
        "Client",
        "A blocking or awaited call finds `calls_per_connection_max` calls in flight",
        "The call waits, until its deadline",
        "The call fails with RESOURCE_EXHAUSTED",
        "If you rely on that error, limit your calls yourself",
        edition="0.4",
    )
    STOPS_AFTER_LIFESPAN = Difference(
        "Server",
        "A lifespan ends before its server, as when a task of its task group fails",
        "The server drains and stops, and `run` raises an error",
        "The server logs an error, and goes on",
        "Catch the errors of nonessential background tasks",
        edition="0.4",
    )
    OWN_REFUSALS_ARE_INTERNAL = Difference(
        "Server",
        "A handler does not catch another server's refusal of its arguments, identity or method"
        " name",
        "The handler's caller [gets INTERNAL](errors.md#errors-of-nested-calls), which counts"
        " against this server",
        "The handler's caller gets the refusal",
        "To pass a refusal on, declare an exception, or raise a new `RpcError`",
        edition="0.4",
    )
    RAISES_DECLARED_BASE = Difference(
        "Client",
        "A server raises a [declared exception](types.md#exceptions) that the client lacks",
        "The proxy raises the nearest declared base class",
        "The proxy raises `RpcError`",
        "Catch the base class too",
        edition="0.4",
    )
    IMPORTS_FILE_WITH_PACKAGE = Difference(
        "Server",
        "`libevrpc serve` is given a file inside a package, such as `shop/orders.py`",
        "It imports `shop.orders`",
        "It imports `orders`, unless the file has a relative import",
        "Import the file's neighbours as members of the package",
        edition="0.4",
    )

    # -- edition 0.2 --------------------------------------------------------------------

    CHECKS_REPLY_LAST = Difference(
        "Server",
        "Only an interceptor's commit makes a result valid, as with `None` in `id: int`",
        "It is checked after the commit",
        "It is checked before, and the call fails",
        "Flush in the handler",
        edition="0.2",
        release="0.2",
    )
    SENDS_CHANGED_ARGUMENTS = Difference(
        "Client",
        "The server's validation would change an argument",
        "It arrives changed",
        "The call fails",
        "Pass a dict",
        edition="0.2",
        release="0.2",
    )
    SENDS_FIELDS_OF_SUBCLASSES = Difference(
        "Sender",
        'A subclass stands for a model with `extra="allow"`',
        "Its own fields arrive as extra fields",
        "They are left out",
        "Annotate `SerializeAsAny[Model]` or a union",
        edition="0.2",
        release="0.2",
        is_silent=True,
    )
    SENDS_OWN_JSON_OF_MODELS = Difference(
        "Client",
        "A model in an argument excludes a field, or masks it as a secret or by a serializer",
        "The value does not travel, except in a call by name with a Pydantic dataclass",
        "The handler gets the value that the caller holds",
        "Send a model that lacks the field",
        edition="0.2",
        is_silent=True,
    )
    SERVE_FORKS = Difference(
        "Server",
        "`libevrpc serve` starts several processes",
        "It forks unless the program has threads of Python or has called `process_index()`",
        "It also spawns for native threads and process pools",
        "Pass `--start-method fork`",
        edition="0.2",
        is_silent=True,
    )

    # -- release 0.1.0, which has no edition --------------------------------------------

    SERVES_STORED_METHODS = Difference(
        "Server",
        "A plain object stores its own method, as in `self.price = lru_cache(self._price)`",
        "It is served",
        "It is skipped with a warning",
        'Pass `methods=["price"]`',
        release="0.1",
    )
    ZEROES_MISSING_FIELDS = Difference(
        "Receiver",
        "A dataclass field is missing, has no default and cannot be `None`",
        "It is zero or empty",
        "The call fails, except over TinyRPC and gee-rpc",
        "Give it a default",
        release="0.1",
    )
    BYTES_PARAMETERS_TAKE_TEXT = Difference(
        "Server",
        "JSON has a string for a `bytes` parameter",
        "It arrives as `str`",
        "It is decoded as base64",
        "Send base64, or annotate `str`",
        release="0.1",
        is_silent=True,
    )
    PREFERS_SNAKE_CASE_HANDLERS = Difference(
        "Server",
        "A protobuf service has both `Echo` and `echo`",
        "`echo` is used",
        "`Echo` is used, and a working one that is only inherited raises `UsageError`",
        "Name the handler as in the `.proto` file",
        release="0.1",
        is_silent=True,
    )
    CONFINES_SCOPE_TO_THREAD = Difference(
        "Server",
        "Another thread makes calls in a copy of a handler's context",
        "They inherit its deadline and metadata only if the method is async, streams, or has an"
        " interceptor, a concurrency limit or restricted callers",
        "They inherit both",
        "Start the work inside `with libevrpc.detached():`",
        release="0.1",
        is_silent=True,
    )
    CALLER_READS_UPLOADS = Difference(
        "Client",
        "A blocking upload reads an iterator",
        "The caller's thread reads it, so a blocked iterator delays the deadline",
        "Another thread reads it, without the caller's `threading.local` values, locks or sqlite3"
        " connections",
        "Pass a list, or open the source inside the generator",
        release="0.1",
        is_silent=True,
    )
    SERVES_SHORT_NAMES_OVER_HTTP2 = Difference(
        "Server",
        "A JSON call over HTTP/2, which a server with TLS prefers, uses a protobuf service's short"
        " name",
        "It is served, so a proxy's deny rules must cover both names",
        "The client must retry over HTTP/1.1, as curl and browsers do",
        "Use the full name",
        release="0.1",
    )
    TOLERATES_RULES_OF_OTHER_PACKAGES = Difference(
        "Server",
        "An `allow` rule names `shop.v1.Orders`, and a wider rule covers the served"
        " `shop.v2.Orders`",
        "The server warns",
        "It raises `ConfigError`",
        "Add a rule for the served name",
        release="0.1",
    )
    COMMAND_PRINTS_HEXADECIMAL = Difference(
        "Command",
        "`libevrpc call` handles bytes",
        "It prints hexadecimal, and sends strings unchanged",
        "It prints and reads base64",
        "Convert saved output, because hexadecimal can be valid base64 for other bytes",
        release="0.1",
        is_silent=True,
    )

    def __init__(self, *_: object) -> None:
        self.editions: tuple[Edition, ...] = ()
        if self.value.edition:
            at = EDITIONS.index(self.value.edition)
            is_new = at > EDITIONS.index(DEFAULT_EDITION)
            self.editions = EDITIONS[at:] if is_new else EDITIONS[: at + 1]

    def holds(self, edition: str = "") -> bool:
        """Return True if this rule applies to a server or client with the setting `edition`.

        Only a rule that no edition has can be asked for without one.

        Raises:
            ConfigError: `LIBEVRPC_COMPAT` has an unknown value.
        """
        row = self.value
        assert edition or not row.edition, f"{self.name} depends on the edition"
        if edition in self.editions:
            return True
        return bool(row.release) and row.release in kept_releases()


SWITCHES: Mapping[str, Mapping[str, Rule]] = {
    "server": {
        "asyncio_reads": Rule.ASYNCIO_READS,
        "ready_needs_registry": Rule.READY_NEEDS_REGISTRY,
    },
    "client": {"eager_requests": Rule.EAGER_REQUESTS},
}
"""The settings of each section that a rule turns on, unless they are given.

No edition turns on the following ones. `even_keys` and `spread_processes` send keys to other
servers, so all clients of a service must agree on them. `keep_freed_bytes` retunes the allocator of
the whole process. `concurrency_max = auto` refuses calls, which the callers must be ready for.
"""


def kept_releases() -> tuple[str, ...]:
    """Return the releases whose rules `LIBEVRPC_COMPAT` asks for.

    Raises:
        ConfigError: the variable has an unknown value.
    """
    text = os.environ.get(VARIABLE, "")
    release = text.strip().strip("\"'").strip()  # Docker's --env-file keeps quotes
    if release in ("0.1", "0.1.0"):
        return "0.1", "0.2"
    if release in ("0.2", "0.2.0"):
        return ("0.2",)
    if release:
        raise ConfigError(f"environment variable {VARIABLE} = {text}: must be 0.1, 0.2 or empty")
    return ()
