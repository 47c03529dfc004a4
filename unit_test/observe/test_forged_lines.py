"""A caller's text never begins a line of a log."""

import importlib
import logging
import re

import pytest

from libevrpc import RpcError
from libevrpc.logqueue import DailyFiles, LogQueue
from libevrpc.observe.failures import escape_traceback

TEXT = "FORGED\nFORGED\rFORGED\u2028FORGED\x1b"


class Failing:
    def text(self, text):
        raise ValueError(text)

    def cause(self, text):
        raise KeyError from ValueError(text)

    def context(self, text):
        try:
            self.text(text)
        finally:
            raise KeyError

    def note(self, text):
        error = KeyError()
        error.add_note(text)
        raise error

    def group(self, text):
        raise ExceptionGroup(text, [ExceptionGroup("inner", [ValueError(text)])])

    def syntax(self, text):
        raise SyntaxError(text, (text, 1, 1, text))

    def file(self, text):
        exec(compile("1 / 0", text, "exec"))


def check(log):
    assert "FORGED" in log
    assert "\x1b" not in log
    assert not [line for line in log.splitlines() if re.match(r"\W*FORGED", line)]


@pytest.mark.live
@pytest.mark.parametrize("method", [name for name in vars(Failing) if name[0] != "_"])
def test_traceback_of_a_handler(rpc_serve, caplog, method):
    with pytest.raises(RpcError):
        rpc_serve(Failing()).client.call(f"Failing.{method}", TEXT)
    check(caplog.text)
    assert f"in {method}\n" in caplog.text


@pytest.mark.parametrize(
    "name",
    [
        "center.peers.bus",
        "libevrpc.client.future",
        "libevrpc.registry.backends.http.adapter",
        "libevrpc.server.connection.session",
    ],
)
def test_message_with_text_of_a_peer(caplog, name):
    importlib.import_module(name).log.warning("100%% of %s", TEXT)
    check(caplog.text)


def test_the_queue_escapes_records_of_any_logger(tmp_path):
    handler = LogQueue(DailyFiles(tmp_path, "shop"))
    for info in (None, (ValueError, ValueError(TEXT), None)):
        record = logging.makeLogRecord({"msg": "user %s", "args": (TEXT,), "exc_info": info})
        before = logging.Formatter().format(record)
        handler.handle(record)
        assert logging.Formatter().format(record) == before
    handler.close()
    check(next(tmp_path.iterdir()).read_text())


def test_the_filter_never_raises():
    class OddError(Exception):
        def __getattr__(self, name):
            raise KeyError(name)

    info = OddError, OddError(), None
    record = logging.makeLogRecord({"msg": "%d", "args": ("",), "exc_info": info})
    assert escape_traceback(record)
    assert "OddError" in record.exc_text
