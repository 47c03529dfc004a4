"""Environment variables that name no setting: one warning each, with a suggestion."""

import subprocess
import sys

import pytest

from libevrpc.config import loading
from libevrpc.config.loading import WARNINGS_MAX, warn_of_unknown_variables

KNOWN = {
    "server": ("threads", "log_calls", "drain_s"),
    "client": ("timeout_s", "log_calls"),
    "center": ("threads", "heartbeat_s"),
}


@pytest.fixture(autouse=True)
def no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loading, "_warned", set())


def warned(caplog: pytest.LogCaptureFixture, *names: str) -> list[str]:
    """Return the warnings about these variables."""
    caplog.clear()
    warn_of_unknown_variables(dict.fromkeys(names, "1"), KNOWN)
    return [each.getMessage() for each in caplog.records]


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
def test_the_most_similar_setting_is_suggested(
    caplog: pytest.LogCaptureFixture, variable: str, meant: str
) -> None:
    [text] = warned(caplog, variable)
    assert text == (
        f"environment variable {variable} is no setting and does nothing; did you mean {meant}?"
    )
    assert warned(caplog, variable) == [], "warned once"


def test_without_a_similar_setting_the_files_are_named(
    caplog: pytest.LogCaptureFixture,
) -> None:
    [text] = warned(caplog, "LIBEVRPC_QQQQ")
    assert text.endswith("does nothing; config/*.ini list all settings")


def test_settings_and_platform_variables_are_accepted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    settings = ("LIBEVRPC_SERVER_THREADS", "LIBEVRPC_CLIENT_TIMEOUT_S", "LIBEVRPC_CENTER_THREADS")
    platform = (
        "LIBEVRPC_SERVER_SERVICE_HOST",
        "LIBEVRPC_SERVER_SERVICE_PORT_HTTP",
        "LIBEVRPC_SERVER_PORT",
        "LIBEVRPC_SERVER_PORT_9998_TCP_ADDR",
        "LIBEVRPC_PORT_9998_UDP",
    )
    assert warned(caplog, *settings, *platform, "HOME", "EVRPC_TIMEOUT", "LIBEVRPC_TEST_X") == []


def test_the_number_of_warnings_is_limited(caplog: pytest.LogCaptureFixture) -> None:
    names = [f"LIBEVRPC_NONSENSE_{number}" for number in range(WARNINGS_MAX + 5)]
    assert len(warned(caplog, *names)) == WARNINGS_MAX
    assert warned(caplog, "LIBEVRPC_TIMEOUT") == []


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("command", ["agent", "registry"])
def test_a_command_with_a_log_prints_the_warning_once(command, monkeypatch):
    monkeypatch.setenv("LIBEVRPC_QQQQ", "1")
    words = [sys.executable, "-m", "libevrpc.cli", command, "--listen", "no-port"]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.stderr.count("LIBEVRPC_QQQQ is no setting") == 1
