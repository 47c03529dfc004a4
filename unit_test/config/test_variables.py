"""An environment variable that names no setting is refused, with a suggestion."""

import pytest

from libevrpc import ConfigError, RpcClient, RpcServer
from libevrpc.config.loading import refuse_unknown_variables

KNOWN = {
    "server": ("threads", "log_calls", "drain_s"),
    "client": ("timeout_s", "log_calls"),
    "center": ("threads", "heartbeat_s"),
}


@pytest.mark.parametrize(
    ("variable", "meant"),
    [
        ("LIBEVRPC_TIMEOUT", "LIBEVRPC_CLIENT_TIMEOUT_S"),
        ("LIBEVRPC_TIMEOUT_S", "LIBEVRPC_CLIENT_TIMEOUT_S"),
        ("LIBEVRPC_SERVER_TIMEOUT_S", "LIBEVRPC_CLIENT_TIMEOUT_S"),
        ("LIBEVRPC_SERVER_THRED", "LIBEVRPC_SERVER_THREADS"),
        ("LIBEVRPC_THREADS", "LIBEVRPC_CENTER_THREADS or LIBEVRPC_SERVER_THREADS"),
        ("LIBEVRPC_CLIENT_LOGCALLS", "LIBEVRPC_CLIENT_LOG_CALLS"),
        ("libevrpc_client_timeout_s", "LIBEVRPC_CLIENT_TIMEOUT_S"),
    ],
)
def test_the_most_similar_setting_is_suggested(variable: str, meant: str) -> None:
    with pytest.raises(ConfigError) as caught:
        refuse_unknown_variables({variable: "1"}, KNOWN)
    assert str(caught.value).endswith(f" {variable} is no setting; did you mean {meant}?")


@pytest.mark.parametrize("name", ["SERVER_TOKENFILE", "SERVER_PORT", "SERVER_NAME", "PURELY"])
def test_no_server_or_client_starts_beside_one(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(f"LIBEVRPC_{name}", "9000")
    for make in (RpcServer, RpcClient):
        with pytest.raises(ConfigError, match=f"{name} is no setting"):
            make("127.0.0.1:1")


@pytest.mark.parametrize(
    "line",
    [
        "SERVER_THREADS=1",
        "TEST_X=1",
        "PURE=1",
        "BUILD_PURE=1",
        "CENTERS_SERVICE_HOST=10.0.0.1",
        "SERVER_SERVICE_PORT_HTTP=80",
        "SERVER_PORT=tcp://10.0.0.1:9998",
        "CENTER_PORT_7000_TCP_ADDR=10.0.0.1",
        "PORT_9998_UDP=udp://10.0.0.1:9998",
        "CENTER_NAME=/web/libevrpc_center",
        "CENTER_ENV_LANG=C",
    ],
)
def test_settings_and_the_variables_of_platforms_are_accepted(line: str) -> None:
    name, _, value = line.partition("=")
    refuse_unknown_variables({f"LIBEVRPC_{name}": value}, KNOWN)
