"""The variable that restores the behaviour of 0.1.0."""

import pytest

from libevrpc import ConfigError, RpcClient, RpcServer
from libevrpc.compat import Rule
from libevrpc.config.loading import warn_of_unknown_variables


@pytest.mark.parametrize("text", ["0.1", "0.1.0", " 0.1\r", '"0.1"', " '0.1' ", "", " ", '""'])
def test_spaces_and_quotes_are_ignored(monkeypatch, text):
    monkeypatch.setenv("LIBEVRPC_COMPAT", text)
    assert Rule.SERVES_STORED_METHODS.holds() == ("0.1" in text)


@pytest.mark.parametrize("make", [RpcServer, RpcClient])
@pytest.mark.parametrize("text", ["1", "0.10", "true"])
def test_an_unknown_value_stops_the_start(monkeypatch, make, text):
    monkeypatch.setenv("LIBEVRPC_COMPAT", text)
    with pytest.raises(ConfigError, match=f"LIBEVRPC_COMPAT = {text}: must be 0.1"):
        make("127.0.0.1:1")


def test_only_a_misspelt_name_is_logged(caplog):
    warn_of_unknown_variables({"LIBEVRPC_COMPAT": "0.1", "LIBEVRPC_COMPATIBLE": "0.1"}, {})
    assert [record.args[0] for record in caplog.records] == ["LIBEVRPC_COMPATIBLE"]
