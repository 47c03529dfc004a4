import gc
import os
import threading

import pytest

from unit_test.support.leak import JOIN_WITHIN_S, leaked_threads

# Otherwise grpcio would restart its threads at each fork of a later test.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"


@pytest.fixture(autouse=True)
def no_leak():
    """Check only threads: grpcio keeps descriptors for the life of the process."""
    before = set(threading.enumerate())
    yield
    gc.collect()
    assert not leaked_threads(before, JOIN_WITHIN_S)
