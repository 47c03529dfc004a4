"""No thread reads the context of hooks while a hook runs in it: without the GIL, that crashes."""

import contextvars
import threading

import pytest

from libevrpc.server.hook_owner import IN_STOP_HOOK, HookOwner
from unit_test.support.rpc import WAIT_S


class WatchedContext:
    """A context that notes which of its methods are used while a hook runs."""

    def __init__(self):
        self._context = contextvars.Context()
        self.in_hook = False
        self.used_in_hook = []

    def __getattr__(self, name):
        if self.in_hook:
            self.used_in_hook.append(name)
        return getattr(self._context, name)


def inherit(owner, start_hook):
    start_hook()
    owner.inherit_variables()


def begin_sharing(owner, start_hook):
    start_hook()
    with owner.sharing_variables():
        pass


def end_sharing(owner, start_hook):
    with owner.sharing_variables():
        start_hook()


def recognise_stop_hook(owner, start_hook):
    start_hook()
    assert owner.is_caller_a_stop_hook()


@pytest.mark.parametrize("read", [inherit, begin_sharing, end_sharing, recognise_stop_hook])
def test_the_context_is_not_read_beside_a_running_hook(read):
    owner = HookOwner("key", [], [])
    context = owner._context = WatchedContext()  # noqa: SLF001
    began, was_read = threading.Event(), threading.Event()

    def hook():
        context.in_hook = True
        began.set()
        was_read.wait(0.05)  # A reader that takes the lock waits for the end of this hook.
        context.in_hook = False

    thread = threading.Thread(target=owner.call, args=[hook])

    def start_hook():
        thread.start()
        assert began.wait(WAIT_S)

    def stop():
        IN_STOP_HOOK.set("the server")
        owner.begin_stop()
        read(owner, start_hook)

    contextvars.Context().run(stop)
    was_read.set()
    thread.join()
    assert context.used_in_hook == []
