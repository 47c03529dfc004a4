"""What the flags, the program's own server and the ini file mean for `libevrpc serve`."""

import pytest

from libevrpc.cli.main import main
from unit_test.cli.test_serve import ANY_PORT, call, start  # noqa: F401 - `start` is a fixture
from unit_test.cli.test_spawn import ask_each, serve  # noqa: F401 - so is `serve`

# ruff: noqa: F811 - the tests name the imported fixtures
pytestmark = [pytest.mark.live, pytest.mark.spread]
SPAWNED = [[0, True, 1], [1, True, 1]]
FORKED = [[0, False, 1], [1, False, 1]]
OWN_SERVER = """
def make():
    server = libevrpc.RpcServer("127.0.0.1:0", processes=2)
    server.add_object(Model())
    return server
"""


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "expected"), [("", SPAWNED), ("--start-method fork", FORKED)])
def test_children_are_spawned_unless_a_flag_says_otherwise(serve, flags, expected):
    program = serve(*flags.split()).listening()
    assert ask_each(program, "Model.who") == expected
    assert (program.process.pid in program.noted("imported")) is (expected is FORKED)
    assert "WARNING" not in program.log


@pytest.mark.slow
def test_the_children_of_the_programs_own_server_are_spawned(start, serve, monkeypatch):
    (serve.folder / "setup").write_text(OWN_SERVER)
    monkeypatch.setenv("LIBEVRPC_SERVER_PROCESSES", "2")  # The program has its own `listen`.
    assert ask_each(start("model:make").listening(), "Model.who") == SPAWNED


@pytest.mark.parametrize("command", ["serve", "dev", "run"])
@pytest.mark.parametrize("flag", ["--edition 0.4", "--edition=0.4"])
def test_the_flag_of_a_removed_setting_is_refused(capsys, command, flag):
    assert main([command, *flag.split(), "model:Model"]) == 2
    assert "unrecognized arguments: --edition" in capsys.readouterr().err


@pytest.mark.slow
def test_the_client_section_of_the_named_file_is_used(start, serve, monkeypatch):
    (serve.folder / "my.ini").write_text("[server]\nworkers = 2\n[client]\ntimeout_s = 7\n")
    monkeypatch.setenv("LIBEVRPC_CONFIG", str(serve.folder / "my.ini"))
    program = start("model:Model", *ANY_PORT, "--config", "my.ini").listening()
    assert call(program.address, "Model.evaluate", "libevrpc.RpcClient('a:1').timeout_s") == 7
