"""A client without a target reads it from the environment or the ini file."""

import copy
import dataclasses

import pytest

from libevrpc import ConfigError, RpcClient, aio, testing


class Place:
    def __init__(self, name):
        self._name = name

    def name(self):
        return self._name


def test_the_argument_wins_over_the_variables_and_those_over_the_file(tmp_path, monkeypatch):
    def reached(*target, **settings):
        with RpcClient(*target, **settings) as client:
            return client.call("Place.name")

    with testing.serve(Place("a")) as a, testing.serve(Place("b")) as b:
        (path := tmp_path / "client.ini").write_text(f"[client]\ntarget = {a.address}\n")
        monkeypatch.setenv("LIBEVRPC_CONFIG", str(path))
        monkeypatch.setenv("LIBEVRPC_TARGET", "")
        assert reached() == "a"
        monkeypatch.setenv("LIBEVRPC_TARGET", f'"{b.address}"')
        assert (reached(), reached(None)) == ("b", "b")
        assert (reached(a.address), reached(target=a.address)) == ("a", "a")
        assert reached(a.address, **dataclasses.asdict(aio.RpcClient().settings)) == "a"
        earlier = RpcClient()
        monkeypatch.setenv("LIBEVRPC_CLIENT_TARGET", a.address)
        assert reached() == "a"
        with copy.copy(earlier) as client:
            assert client.call("Place.name") == "b"


def test_a_missing_or_wrong_target_is_named(tmp_path):
    with pytest.raises(ConfigError, match=r"no target.*LIBEVRPC_TARGET"):
        RpcClient()
    (path := tmp_path / "client.ini").write_text("[client]\ntarget = centre://a:1\n")
    with pytest.raises(ConfigError, match=r"client\.ini \[client\]: .*centre"):
        RpcClient(config=path)
