"""Written by tools/generate/settings.py: the settings as typed keyword arguments."""

from collections.abc import Mapping, Sequence
from os import PathLike
from typing import TypedDict


class ServerArguments(TypedDict, total=False):
    queue_max: int | None
    """calls that wait for a worker; further ones fail with 2004"""
    concurrency_max: str | Sequence[str] | int | Mapping[str, object] | None
    """calls that each method may have at once, a number or auto; further ones fail with 2004. For all and for some: auto, Stock.count=8, Health=0; 0: any number"""
    wires: str | Sequence[str] | None
    """protocols besides PRPC on the same port, by name. all: every installed one except geerpc and mprpc-be, which must be named. empty: none"""
    json_names: str | None
    """names of fields in replies that are JSON of protobuf messages; proto: as in the .proto; camel: lowerCamelCase; auto: proto for brpc's clients (content type 1, and over HTTP a User-Agent of brpc), else camel"""
    json_unknown: str | None
    """what happens to a field in JSON that the protobuf message does not have"""
    call_timeout_max_s: float | None
    """longest duration of a call, whatever deadline its caller sets; 0: no limit"""
    body_bytes_max: int | None
    """longest body of a message"""
    header_bytes_max: int | None
    """longest header of a message"""
    inflated_bytes_max: int | None
    """longest body after decompression"""
    keep_freed_bytes: int | None
    """freed memory that glibc keeps at the end of each heap, from the first message of 64 KiB on; the largest value in a process counts; up to 1 MiB: leave the allocator as it is"""
    calls_per_connection_max: int | None
    """calls in flight on one connection; further ones fail with 2004"""
    unsent_bytes_max: int | None
    """replies that the peer has not read; further ones are dropped, and their callers get 4008"""
    unsent_pause_bytes: int | None
    """while more than this is waiting to be sent, no further requests are read"""
    connections_max: int | None
    """open connections; further ones are closed at once"""
    idle_timeout_s: float | None
    """a connection without calls is closed after this time; 0: never"""
    connection_age_max_s: float | None
    """a connection is replaced after this time, give or take a tenth; 0: never"""
    handshake_timeout_s: float | None
    """a new connection must send its first message within this time; 0: no limit"""
    half_request_timeout_s: float | None
    """a request must be complete within this time after its first byte"""
    stalled_write_timeout_s: float | None
    """a connection is closed if its peer reads nothing of its replies for this long"""
    drain_s: float | None
    """how long a stopping server waits for running calls"""
    inline_warn_s: float | None
    """an inline handler that runs longer is logged"""
    slow_call_s: float | None
    """a call that takes longer is shown at /rpcz"""
    monitor_pages: bool | None
    """serve /status, /connections, /rpcz and /metrics"""
    log_calls: bool | None
    """log a line for each request and each reply (logger libevrpc.calls.server)"""
    switch_interval_s: float | None
    """interval at which Python switches threads, set at the start, so that busy handlers do not delay the loops; 0: leave it"""
    report_s: float | None
    """how often the load is reported to the registry"""
    weight: float | None
    """share of the calls, relative to other servers"""
    tags: str | Sequence[str] | None
    """labels by which clients can prefer the server, such as zone=a"""
    limit: int | None
    """calls that one client may have in flight at this server; 0: any number"""
    state_dir: str | PathLike[str] | None
    """folder for data that survives a restart; empty: the user's state folder"""
    token_file: str | PathLike[str] | None
    """file with the cluster's token, sent to centers and required from callers; empty: none"""
    tls: str | None
    """optional: plaintext is accepted too; auto: required once there is a certificate"""
    tls_cert_file: str | PathLike[str] | None
    """own certificate and its chain, as PEM; read again after a change"""
    tls_key_file: str | PathLike[str] | None
    """key of that certificate; empty: it is in tls_cert_file"""
    tls_ca_file: str | PathLike[str] | None
    """issuers of the certificates of clients and centers, as PEM"""
    tls_client_cert: str | None
    """whether clients need a certificate; auto: required once tls_ca_file is set"""
    registry_tls: str | None
    """TLS to the centers, with the files above; auto: if TLS is required for calls"""
    allow: str | Sequence[str] | int | Mapping[str, object] | None
    """the identities that may call a method or a service: Stock.count=billing shop, Stock=*, *=admin; with any rule, all else is denied"""
    security: str | None
    """loopback: refuse to listen without a token or client certificates on addresses that other machines can reach; none: listen anywhere, unprotected"""
    stream_buffer_bytes_max: int | None
    """received bytes of one raw stream that the program has not read; beyond it the stream is reset. Must be at least the sender's window (max_buf_size in brpc)"""
    share_percent: float | None
    """share of its services' calls without a key that the server gets, whatever the load; 0: as its weight says"""
    adapt_weight: bool | None
    """centers adjust the weight to the load; false: it stays, and so do the server's keys"""
    admins: str | Sequence[str] | None
    """names of the tokens or client certificates that may run libevrpc drain, resume, weight and share; if it is empty, the server refuses these commands"""
    ready_check_s: float | None
    """how often the function ready_check is called"""
    reuse_port: bool | None
    """other programs of the same user may listen on the ports too (SO_REUSEPORT)"""
    process_timeout_s: float | None
    """one of several processes is killed and replaced if it is frozen for this long, or for six times as long while it computes without releasing the GIL; 0: never"""


class ClientArguments(TypedDict, total=False):
    stream_timeout_s: float | None
    """the same for calls of streaming methods"""
    pass_deadline: bool | None
    """a call made by a handler ends by the deadline of the call that it serves"""
    pass_metadata: str | Sequence[str] | None
    """names of that call's metadata that such a call sends on"""
    connect_timeout_s: float | None
    """time to connect, shared by a name's addresses"""
    resolve_timeout_s: float | None
    """longest time for resolving a host name"""
    retries_max: int | None
    """retries of one call, on other servers if there are any"""
    retry_budget_percent: float | None
    """retries in relation to calls, besides ten a second; calls that no server has run are retried without this limit; 0: only those are"""
    hedge_after_s: float | None
    """an idempotent call that takes this long goes to a second server too; 0: never"""
    hedge_percent: float | None
    """most hedged calls, of those that could be"""
    eject_outliers: bool | None
    """a server that fails or is slow, unlike the others, gets only probes"""
    prefer_tags: str | Sequence[str] | None
    """call the servers with these tags first, others only while none of those is usable; the first tag counts most: zone=a, region=eu"""
    set_aside_min_s: float | None
    """first pause in which a failing server is not called"""
    set_aside_max_s: float | None
    """longest pause in which a failing server is not called"""
    pull_min_s: float | None
    """shortest time between two requests for the centers' map"""
    pull_max_s: float | None
    """longest time between two requests for the centers' map"""
    long_poll: bool | None
    """learn of a change of the service at once, besides these requests"""
    body_bytes_max: int | None
    """longest body of a message"""
    header_bytes_max: int | None
    """longest header of a message"""
    inflated_bytes_max: int | None
    """longest body after decompression"""
    keep_freed_bytes: int | None
    """freed memory that glibc keeps at the end of each heap, from the first message of 64 KiB on; the largest value in a process counts; up to 1 MiB: leave the allocator as it is"""
    calls_per_connection_max: int | None
    """calls in flight on one connection; further ones fail with 2004"""
    unsent_bytes_max: int | None
    """requests that the server has not read; further ones fail with 1011"""
    compress: str | None
    """how requests are compressed"""
    checksum: bool | None
    """send a CRC-32C with each request"""
    log_calls: bool | None
    """log a line for each request and each reply (logger libevrpc.calls.client)"""
    codec: str | None
    """encoding of messages in the protocols of TinyRPC and gee-rpc"""
    handle_timeout_s: float | None
    """with these protocols: how long the server may work on a call; sent with each connection; 0: any time"""
    state_dir: str | PathLike[str] | None
    """folder for data that survives a restart; empty: the user's state folder"""
    token_file: str | PathLike[str] | None
    """file with the cluster's token, sent to every server and center that is called; empty: none"""
    tls: str | None
    """auto: required once another tls_ setting is set"""
    tls_ca_file: str | PathLike[str] | None
    """issuers of the servers' certificates, as PEM; empty: those of the system"""
    tls_cert_file: str | PathLike[str] | None
    """own certificate and its chain, as PEM; read again after a change"""
    tls_key_file: str | PathLike[str] | None
    """key of that certificate; empty: it is in tls_cert_file"""
    tls_server_name: str | None
    """name in the servers' certificates; empty: the host that is dialled"""
    registry_tls: str | None
    """TLS to the centers, with the files above; auto: if TLS is required for calls"""
    stream_buffer_bytes_max: int | None
    """received bytes of one raw stream that the program has not read; beyond it the stream is reset. Must be at least the sender's window (max_buf_size in brpc)"""
    tls_dns_identity: str | None
    """what the certificates of a dns:// target must have; name: the name in the target; address: the address that DNS has returned, which lets DNS choose the identity"""
