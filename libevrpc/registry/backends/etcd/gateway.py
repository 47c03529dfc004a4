"""Send requests to the members of etcd's JSON gateway, and open watches there."""

import json
import math
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from libevrpc.clock import monotonic_s
from libevrpc.config.credentials import read_secrets
from libevrpc.errors import ConfigError, ProtocolError
from libevrpc.net.addresses import Endpoint
from libevrpc.protocols.http.messages import HttpAnswer, HttpLimits
from libevrpc.registry.backends.etcd.messages import (
    Answer,
    StreamDecoder,
    WatchMessage,
    read_answer,
    shown,
)
from libevrpc.registry.http_client import (
    ConnectionLostError,
    HttpClient,
    HttpError,
    HttpTimeoutError,
    Interrupter,
    NotHttpError,
    Request,
    requires_tls,
)
from libevrpc.registry.session import RegistryError, SessionLost
from libevrpc.registry.tls import ADD_TLS, MAY_NEED_TLS, RegistryTls

CONNECT_S = 1.0
ASK_S = 4.0
"""How long a request may take, all members together."""
MEMBER_MAX_S = 2.0
"""How long one member may take; a frozen one costs this once, then others are asked first."""
MEMBER_MIN_S = 0.5
"""One member gets at least this time, however short the expiry is."""
OTHER_CLUSTER_AFTER_S = 5.0
"""How long the known cluster must fail before another one is followed. An election is shorter."""
LIMITS = HttpLimits(head_bytes_max=64 << 10, body_bytes_max=64 << 20)
WATCH_LIMITS = HttpLimits(head_bytes_max=64 << 10, body_bytes_max=64 << 10)
"""The body is that of a refusal. `StreamDecoder` limits the lines of a watch."""

NOT_FOUND = 5
PERMISSION_DENIED = 7
UNAVAILABLE = 14
UNAUTHENTICATED = 16
_ASK_ANOTHER = (0, 1, 2, 4, 9, 13, 14)
"""gRPC codes after which another member may succeed: none given, cancelled, unknown, deadline
exceeded, failed precondition, internal, unavailable. A learner refuses with 14 up to etcd 3.5, and
with 9 from 3.6 on. These codes and the texts below are in etcd's api/v3rpc/rpctypes/error.go."""
_AUTH_IS_OFF = "authentication is not enabled"
_NO_USER = "user name is empty"
_NEEDS_TOKEN = (_NO_USER, "invalid auth token", "revision of auth store is old")
"""Texts for a token that is missing, has expired, or is older than a restart or a change of the
users; etcd does not always send `UNAUTHENTICATED` with them."""
_GATEWAY_TLS = (
    "; if this lasts, check that the member's own certificate has the extended key usage clientAuth"
    " and a CA in its --trusted-ca-file, since its JSON gateway connects to it as a client"
)
"""The advice after the gateway has failed to reach its own member (server/embed/serve.go)."""


class RefusedError(RegistryError):
    """etcd has refused a request.

    Attributes:
        code: the gRPC code of the reason.
    """

    def __init__(self, text: str, code: int) -> None:
        super().__init__(text)
        self.code = code

    @property
    def needs_token(self) -> bool:
        """True if the request may succeed with a new token."""
        return self.code == UNAUTHENTICATED or any(each in str(self) for each in _NEEDS_TOKEN)


class _MemberError(RegistryError):
    """One member did not answer, or its answer is of no use: another member may succeed.

    Attributes:
        gone: its connection was closed.
    """

    def __init__(self, text: str, *, gone: bool = False) -> None:
        super().__init__(text)
        self.gone = gone


@dataclass(frozen=True, slots=True)
class EtcdOptions:
    """How to reach a cluster. Immutable.

    Attributes:
        endpoints: the members' client addresses.
        expiry_s: how long keys outlive their server, in seconds.
        auth_file: file whose first line is ``user:password``; empty: no authentication.
        tls: secures each connection; None: plaintext.
    """

    endpoints: tuple[Endpoint, ...]
    expiry_s: int
    auth_file: str = ""
    tls: RegistryTls | None = None

    @property
    def member_s(self) -> float:
        """How long one member may take, so that a lease survives a frozen one."""
        return min(MEMBER_MAX_S, max(MEMBER_MIN_S, self.expiry_s / 4.0))

    def client_for(self, member: Endpoint, limits: HttpLimits) -> HttpClient:
        """Return a client of one member, which connects at its first request."""
        return HttpClient(member, limits, CONNECT_S, self.tls)


def credentials_of(options: EtcdOptions) -> tuple[str, str] | None:
    """Return user and password in the target's file; None: the target names none.

    Raises:
        ConfigError: the file cannot be read, is open to others, or is invalid.
    """
    if not options.auth_file:
        return None
    user, colon, password = read_secrets(options.auth_file, "auth_file")[0].partition(":")
    if not (user and colon and password):
        raise ConfigError(f"auth_file = {options.auth_file}: write one line, user:password")
    return user, password


class EtcdGateway:
    """Sends requests to one cluster. One thread, except `interrupt`.

    Members are tried in turn, the one that answered last first. What etcd itself refuses is not
    tried at another member.

    No client library does this job: etcd3gw, the maintained one without grpcio, asks a single
    member, has no user authentication, and its watch ignores that etcd has cancelled it. It also
    takes 1.6 times as long for a small read (2.8.0). etcd3 0.12 cannot be imported with protobuf 7.

    Args:
        options: the cluster.
        member_s: how long one member may take; None: `EtcdOptions.member_s`.

    Attributes:
        write_unanswered: a transaction was sent and not answered, so it may take effect much later.
            Reset by the owner.
    """

    def __init__(self, options: EtcdOptions, member_s: float | None = None) -> None:
        self._options = options
        self._member_s = options.member_s if member_s is None else member_s
        self._at = random.randrange(len(options.endpoints))
        self._client = options.client_for(self.member, LIMITS)
        self._cluster = 0
        self._failing_since_s = math.inf
        """When a member first failed after the cluster's last answer."""
        self._token = ""
        self.write_unanswered = False
        self._confirmed: set[str] = set()
        """Addresses of members that have answered as etcd does."""
        self._interrupter = Interrupter()

    @property
    def member(self) -> Endpoint:
        """The member that is asked first."""
        return self._options.endpoints[self._at]

    def ask(self, path: str, body: Mapping[str, object]) -> Answer:
        """Send a request and return the answer.

        Raises:
            RefusedError: etcd refuses it.
            SessionLost: another cluster has replaced the known one.
            RegistryError: no member has answered; the text has the reason of each.
        """
        return self._try_members(lambda until_s: self._request(path, body, until_s))

    def watch(self, prefix: str, end: str, revision: int) -> EtcdStream:
        """Open a watch of a range of keys, with all changes since `revision`.

        Raises:
            RefusedError: etcd refuses it, also with a new token.
            RegistryError: no member opens one; see also `ask`.
        """
        request = {
            "key": prefix,
            "range_end": end,
            "start_revision": str(revision),
            "fragment": True,
        }
        return self._try_members(lambda until_s: self._open_watch(request, until_s))

    def _try_members[Result](self, ask: Callable[[float], Result]) -> Result:
        until_s = monotonic_s() + ASK_S
        self._interrupter.interrupted = False
        reasons: list[str] = []
        for _ in self._options.endpoints:
            try:
                return self._authenticated(ask, until_s)
            except _MemberError as exc:
                reasons.append(str(exc))
                self._failing_since_s = min(self._failing_since_s, monotonic_s())
                # The token may be the reason. A refused watch does not always name it, and after a
                # restore etcd waits for the token's index (`isValidSimpleToken`, simple_token.go).
                self._token = ""
                self.close()
                self._at = (self._at + 1) % len(self._options.endpoints)
                self._client = self._options.client_for(self.member, LIMITS)
            if self._interrupter.interrupted or monotonic_s() >= until_s:
                break
        raise RegistryError("; ".join(reasons))

    def interrupt(self) -> None:
        """Make the present request fail. Any thread."""
        self._interrupter.interrupt()

    def close(self) -> None:
        """Close the connection. Any number of times; the next request opens another."""
        self._client.close()

    # -- one member ---------------------------------------------------------------------

    def _deadline_s(self, until_s: float) -> float:
        return min(until_s, monotonic_s() + self._member_s)

    def _authenticated[Result](self, ask: Callable[[float], Result], until_s: float) -> Result:
        """Send a request with a token if one is needed; if etcd asks for a new one, repeat once."""
        self._log_in(until_s)
        try:
            return ask(until_s)
        except RefusedError as exc:
            if not self._options.auth_file or not exc.needs_token:
                raise
        self._token = ""
        self._log_in(until_s)
        return ask(until_s)

    def _log_in(self, until_s: float) -> None:
        """Get a token if there is none, the target has credentials, and authentication is on."""
        if self._token or not self._options.auth_file:
            return
        try:
            credentials = credentials_of(self._options)
        except ConfigError as exc:
            raise RegistryError(str(exc)) from None
        assert credentials is not None
        user, password = credentials
        body = {"name": user, "password": password}
        try:
            token = self._request("/v3/auth/authenticate", body, until_s).token
        except RefusedError as exc:
            if _AUTH_IS_OFF in str(exc):  # etcd's own client goes on too (client/v3/client.go).
                return
            raise
        if not token or not token.isprintable() or not token.isascii():
            raise _MemberError(f"etcd {self.member}: gave no token for user {user}")
        self._token = token

    def _open_watch(self, request: Mapping[str, object], until_s: float) -> EtcdStream:
        stream = EtcdStream(self._options, self.member, self._check_cluster)
        try:
            post = self._post("/v3/watch", {"create_request": request})
            stream.open(post, self._deadline_s(until_s), self._interrupter)
        except BaseException:
            stream.close()
            raise
        return stream

    def _request(self, path: str, body: Mapping[str, object], until_s: float) -> Answer:
        """Send a request; if the member has closed the kept connection, repeat it on a new one."""
        by_s = self._deadline_s(until_s)
        if self._client.connected:
            try:
                return self._exchange(path, body, by_s)
            except _MemberError as exc:
                if self._interrupter.interrupted or monotonic_s() >= by_s or not exc.gone:
                    raise
        return self._exchange(path, body, by_s)

    def _exchange(self, path: str, body: Mapping[str, object], by_s: float) -> Answer:
        """Send a request once, and read its answer."""
        writes = path == "/v3/kv/txn"
        try:
            answer = self._client.ask(self._post(path, body), by_s, self._interrupter)
        except HttpError as exc:
            self.write_unanswered |= writes and self._client.may_have_arrived
            raise self._member_error(exc) from None
        try:
            return self._result_of(answer)
        except ProtocolError as exc:
            self.write_unanswered |= writes
            raise _MemberError(f"etcd {self.member}: {exc}") from None

    def _post(self, path: str, body: Mapping[str, object]) -> Request:
        # Without `Accept`, etcd takes the common name in its gateway's own certificate for the user
        # of a request without a token (`AuthInfoFromTLS` in etcd's server/auth/store.go).
        headers = {"Content-Type": "application/json", "Accept": "application/json"}
        if self._token:
            headers["Authorization"] = self._token
        return Request("POST", path, headers, json.dumps(body).encode("ascii"))

    def _member_error(self, exc: HttpError) -> _MemberError:
        reason = str(exc)
        gone = isinstance(exc, ConnectionLostError)
        like_another_protocol = gone or isinstance(exc, NotHttpError)
        confirmed = self.member.address in self._confirmed
        may_be_tls = like_another_protocol and not confirmed and self._options.tls is None
        if may_be_tls and not self._interrupter.interrupted:
            reason = f"what answers there seems to be no etcd gateway ({reason}); {MAY_NEED_TLS}"
        return _MemberError(f"etcd {self.member}: {reason}", gone=gone)

    def _result_of(self, sent: HttpAnswer) -> Answer:
        """Return the result in an answer.

        Raises:
            RefusedError: etcd refuses the request.
            ProtocolError: this member failed, or this is no answer of etcd's gateway.
        """
        status, data = sent.status, sent.body
        if status == 404 and not data.startswith(b"{"):
            raise ProtocolError(
                "has no JSON gateway at /v3; use etcd 3.4 or later, and turn the gateway on with"
                " --enable-grpc-gateway, or with enable-grpc-gateway: true in a configuration file"
            )
        if status == 400 and data.startswith(b"CommonName"):  # etcd's server/embed/serve.go
            raise ProtocolError(
                "with authentication on, its JSON gateway refuses a client certificate that has a"
                " common name; use a certificate without one, and name the user in auth_file"
            )
        if requires_tls(sent):
            raise ProtocolError(f"requires TLS; {ADD_TLS}")
        answer = read_answer(data)
        if status == 200 and answer.error is None:
            result = answer.result or answer  # streams with one line have a wrapper
            self._check_cluster(self.member, result.header.cluster_id)
            return result
        text = answer.error_text or f"status {status}"
        code = answer.error_code
        if (code in _ASK_ANOTHER or status >= 500) and _AUTH_IS_OFF not in text:
            is_cut_off = code == UNAVAILABLE and not text.startswith("etcdserver:")
            raise ProtocolError(text + _GATEWAY_TLS * bool(is_cut_off and self._options.tls))
        if _NO_USER in text:
            text += "; the target needs ?auth_file=/path, a file with user:password"
        raise RefusedError(f"etcd {self.member} refuses: {text}", code)

    def _check_cluster(self, member: Endpoint, cluster: int) -> None:
        """Keep to the first cluster that answered, unless it has failed and another one answers.

        So a stray member in the target does not mislead a session, but a restored cluster, which
        gets a new id ("Disaster recovery" in etcd's manual), is followed.

        Raises:
            ProtocolError: this member belongs to another cluster.
            SessionLost: that cluster replaces the known one, whose leases and revisions are void.
        """
        if not cluster:
            raise ProtocolError("answers without its cluster's id; is this etcd?")
        if self._cluster not in (0, cluster):
            text = f"belongs to cluster {cluster:x}, but this target led to {self._cluster:x}"
            if monotonic_s() - self._failing_since_s >= OTHER_CLUSTER_AFTER_S:
                raise SessionLost(f"etcd {member}: {text}")
            raise ProtocolError(text)
        self._cluster, self._failing_since_s = cluster, math.inf
        self._confirmed.add(member.address)


class EtcdStream:
    """The connection of one watch. One thread.

    Args:
        options: the cluster.
        member: the member that is asked.
        check_cluster: called with the member and its cluster's id.
    """

    def __init__(
        self,
        options: EtcdOptions,
        member: Endpoint,
        check_cluster: Callable[[Endpoint, int], object],
    ) -> None:
        self.member = member
        self._check_cluster = check_cluster
        self._client = options.client_for(member, WATCH_LIMITS)
        self._decoder = StreamDecoder()
        self._first: list[WatchMessage] = []
        """Messages that came together with the confirmation of the watch."""

    def open(self, request: Request, by_s: float, interrupter: Interrupter) -> None:
        """Ask for the watch and wait for its confirmation.

        Raises:
            RegistryError: there is none.
        """
        try:
            refusal = self._client.open_stream(request, by_s, interrupter)
            if refusal is not None:
                raise self._refused(refusal)
            while not self._first:
                self._first = self._decode(self._client.receive(by_s, interrupter))
        except HttpTimeoutError:
            raise self._error("no watch was confirmed in time") from None
        except HttpError as exc:
            raise self._error(str(exc)) from None
        if self._first[0].ended and not self._first[0].compacted:
            raise self._error(f"no watch: {self._first[0].ended}")

    def fileno(self) -> int:
        """Return the descriptor to wait on."""
        return self._client.fileno()

    @property
    def ready(self) -> bool:
        """True if there are messages already, which the descriptor does not show."""
        return bool(self._first)

    def take(self) -> list[WatchMessage]:
        """Return the messages that have arrived; never waits.

        Raises:
            RegistryError: the watch has ended, or a message is invalid.
        """
        first, self._first = self._first, []
        return first or self._receive()

    def close(self) -> None:
        """Close the connection. Any number of times."""
        self._client.close()

    def _receive(self) -> list[WatchMessage]:
        try:
            data = self._client.receive_now()
        except HttpError as exc:
            raise self._error(f"watch ends: {exc}") from None
        return [] if data is None else self._decode(data)

    def _decode(self, data: bytes) -> list[WatchMessage]:
        try:
            if not data:
                raise ProtocolError(self._decoder.ending())
            messages = self._decoder.receive_data(data)
            for each in messages:
                self._check_cluster(self.member, each.cluster)
        except ProtocolError as exc:
            raise self._error(str(exc), self._decoder.code) from None
        return messages

    def _refused(self, refusal: HttpAnswer) -> RegistryError:
        text = f"refuses the watch: status {refusal.status}"
        try:
            answer = read_answer(refusal.body)
        except ProtocolError:
            return self._error(f"{text} {shown(refusal.body).strip()}")
        return self._error(f"{text} {answer.error_text}", answer.error_code)

    def _error(self, text: str, code: int = 0) -> RegistryError:
        """Return a RefusedError if the token is the reason, else an error of this member."""
        refused = RefusedError(f"etcd {self.member}: {text}", code)
        return refused if refused.needs_token else _MemberError(str(refused))
