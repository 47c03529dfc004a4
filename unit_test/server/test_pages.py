"""The list of services says whose figures it shows."""

import pytest

from libevrpc import RpcServer
from libevrpc.server.pages import services_text


@pytest.mark.parametrize("processes", [1, 3])
def test_the_list_of_one_process_among_several_says_so(processes):
    server = RpcServer(processes=processes)
    text = services_text({}, server.statistics(), server.settings)
    assert ("of one process out of" in text) == (processes > 1)
