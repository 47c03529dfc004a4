"""What every test gets: see the plugins."""

import sys
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

from libevrpc.system import system

pytest_plugins = [
    "unit_test.support.clock",
    "unit_test.support.leak",
    "unit_test.support.loopback",
    "unit_test.support.memory",
    "unit_test.support.net",
    "unit_test.support.parallel",
    "unit_test.support.rpc",
    "unit_test.support.channel",  # uses support.rpc
    "unit_test.support.sample",
    "unit_test.support.services",
    "unit_test.support.browser",  # uses support.services
    "unit_test.support.databases",  # uses support.services
    "unit_test.support.skips",
    "unit_test.support.speed",
    "unit_test.support.type_checks",
    "unit_test.support.zone",
]
if system.is_linux:  # These need epoll and abstract sockets.
    pytest_plugins += ["unit_test.support.pausing_at_random", "unit_test.support.virtual.world"]

if sys.platform != "win32":
    import uvloop

    uvloop.new_event_loop().close()  # libuv keeps one pipe for the process, which is no test's leak

# No test fails for the time that it takes: the machine may have other things to do.
settings.register_profile("unhurried", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("unhurried")


@pytest.fixture(autouse=True, scope="session")
def _state_of_the_run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep what clients, servers and centers remember out of the user's home folder."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield
