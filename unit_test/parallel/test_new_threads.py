"""A thread inherits a call only through a context that the program has copied for it."""

import asyncio
import contextvars
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from opentelemetry import baggage

import libevrpc
from libevrpc.interceptors import Tracing
from libevrpc.net.serial_thread import SerialThread

pytestmark = pytest.mark.live
OWN = contextvars.ContextVar("own", default="unset")
NOTHING, INHERITED = [None, False], ["alice", True]


@libevrpc.service
class Store:
    def look(self) -> list[str | bool | None]:
        """Return the tenant of the call, and whether it has the outer call's deadline."""
        controller = libevrpc.current_controller()
        tenant = dict(controller.invocation_metadata()).get("tenant")
        return [tenant, controller.time_remaining() < 500]


def in_pool(work, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work, *arguments).result()


def in_thread_with_context(work):
    found = []
    thread = threading.Thread(
        target=lambda: found.append(work()), context=contextvars.copy_context()
    )
    thread.start()
    thread.join()
    return found[0]


def in_task(work):
    async def run():
        return work()

    return asyncio.run(run())


def in_copy(work):
    return in_pool(contextvars.copy_context().run, work)


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        pytest.param(in_pool, NOTHING, id="pool"),
        pytest.param(lambda work: in_pool(in_task, work), NOTHING, id="task of a pool"),
        pytest.param(lambda work: in_pool(in_copy, work), NOTHING, id="copy of a pool's context"),
        pytest.param(in_copy, INHERITED, id="copy"),
        pytest.param(lambda work: in_pool(int) or work(), INHERITED, id="the handler afterwards"),
        pytest.param(in_thread_with_context, INHERITED, id="thread with a context"),
    ],
)
def test_only_a_copied_context_passes_metadata_and_deadline_on(serving, run, expected):
    def add_tenant(call):
        call.metadata["tenant"] = "alice"

    class Front:
        def ask(self):
            return run(store.look)

    serving.server.add_object(Store())
    serving.server.add_object(Front())
    store = serving.client(timeout_s=1000, pass_metadata="tenant").proxy(Store)
    assert serving.client(timeout_s=100, interceptors=[add_tenant]).call("Front.ask") == expected


@pytest.mark.parametrize(("run", "expected"), [(in_pool, None), (in_copy, "alice")])
def test_only_a_copied_context_passes_the_baggage_of_a_trace_on(serve, run, expected):
    def add_baggage(call):
        call.metadata["baggage"] = "tenant=alice"

    class Front:
        def ask(self):
            return run(lambda: baggage.get_baggage("tenant"))

    serving = serve(interceptors=[Tracing()])
    serving.server.add_object(Front())
    assert serving.client(interceptors=[add_baggage]).call("Front.ask") == expected


def test_the_programs_own_variables_reach_a_new_thread_as_python_decides(serving):
    class Front:
        def ask(self):
            OWN.set("set")
            return in_pool(OWN.get)

    serving.server.add_object(Front())
    inherits = getattr(sys.flags, "thread_inherit_context", False)
    assert serving.client().call("Front.ask") == ("set" if inherits else "unset")


def test_a_shared_thread_of_the_library_keeps_no_variable_of_its_first_user():
    thread, seen = SerialThread("callbacks"), []
    context = contextvars.Context()
    context.run(OWN.set, "set")
    context.run(thread.run, lambda: seen.append(OWN.get()))
    thread.finish(30)
    assert seen == ["unset"]
