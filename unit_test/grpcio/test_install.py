"""`install` and `libevrpc run`. Each test has a process of its own, since they change `grpc`."""

import os
import signal
import subprocess
import sys
import textwrap

import grpc
import pytest
import trustme
from launch.process import free_ports

from center.embed import CenterNode
from unit_test.grpcio.differential.oracle import serving
from unit_test.support.grpcio_servers import handler, no_leak  # noqa: F401 - a fixture
from unit_test.support.parallel import tracing
from unit_test.support.proxy import connect_proxy
from unit_test.support.rpc import WAIT_S

pytestmark = [pytest.mark.live, pytest.mark.spread]

RUN = sys.executable, "-m", "libevrpc", "run"
TRACING = tracing("libevrpc/grpc", "libevrpc/cli")
HELPERS = """
import asyncio, os, sys
from concurrent.futures import ThreadPoolExecutor
import grpc

def maker(value):
    return type(value).__module__.partition(".")[0]

def handlers(function=lambda request, context: request, kind="unary_unary"):
    method = getattr(grpc, f"{kind}_rpc_method_handler")(function)
    return [grpc.method_handlers_generic_handler("t.T", {"M": method})]

def serve(*given):
    server = grpc.server(ThreadPoolExecutor(2))
    server.add_generic_rpc_handlers(handlers(*given))
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    return server, address

def call(channel):
    with channel:
        try:
            return channel.unary_unary("/t.T/M")(b"echo", timeout=10).decode()
        except grpc.RpcError as error:
            return error.code().name
"""
TLS = """
import trustme
issuer = trustme.CA()
own = issuer.issue_cert("127.0.0.1")
pair = own.private_key_pem.bytes(), own.cert_chain_pems[0].bytes()
trusting = grpc.ssl_channel_credentials(issuer.cert_pem.bytes())
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a program, and returns its words and its standard error."""

    def run_program(*parts, command=RUN, status=0, **variables):
        (tmp_path / "program.py").write_text("".join(map(textwrap.dedent, parts)))
        kept = {key: value for key, value in os.environ.items() if not key.endswith("_proxy")}
        done = subprocess.run(
            [*command, sys.executable, "program.py"],
            cwd=tmp_path,
            env=kept | TRACING | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == status, done.stderr
        return done.stdout.split(), done.stderr

    return run_program


def test_an_unchanged_program_gets_our_servers_and_channels(run):
    words, errors = run(
        HELPERS,
        """
        from grpc.experimental import aio

        async def main():
            server = aio.server(handlers=handlers())
            port = server.add_insecure_port("127.0.0.1:0")
            await server.start()
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                response = await channel.unary_unary("/t.T/M")(b"async")
            await server.stop(None)
            print(maker(server), maker(channel), response.decode())

        server, address = serve()
        channel = grpc.insecure_channel(target=address, options=iter([("grpc.enable_retries", 0)]))
        print(maker(server), maker(channel), call(channel))
        asyncio.run(main())
        print(grpc.__file__.endswith("grpc/__init__.py"), grpc.server.__name__)
        """,
    )
    assert words == [
        "libevrpc",
        "libevrpc",
        "echo",
        "libevrpc",
        "libevrpc",
        "async",
        "True",
        "server",
    ]
    assert not errors


@pytest.mark.slow
def test_children_move_over_and_a_program_without_grpc_imports_nothing(run):
    words, _ = run(
        """
        import subprocess, sys
        print([name for name in sys.modules if name.startswith(("grpc", "libevrpc"))], flush=True)
        import grpc
        print("libevrpc.client.client" in sys.modules, "google.protobuf" in sys.modules, flush=True)
        child = "import libevrpc.grpc.aio, grpc; print(type(grpc.server(None)).__module__)"
        subprocess.run([sys.executable, "-c", child], check=True)
        """
    )
    assert words == ["[]", "False", "False", "libevrpc.grpc.serving.installed"]


@pytest.mark.slow
def test_a_sitecustomize_of_an_agent_runs_and_wraps_our_factories(run, tmp_path):
    (tmp_path / "agent").mkdir()
    (tmp_path / "agent/sitecustomize.py").write_text(
        "import sys\n"
        "if 'program.py' in sys.orig_argv[:2]:\n"
        "    import grpc\n"
        "    inner = grpc.server\n"
        "    grpc.server = lambda *given: print('traced') or inner(*given)\n"
    )
    launcher = "sh", "-c", 'PYTHONPATH="agent:$PYTHONPATH" exec "$@"', "sh"
    program = HELPERS, "import libevrpc.grpc; libevrpc.grpc.install(); print(maker(serve()[0]))"
    for command in ((*RUN, *launcher), (*launcher, *RUN)):
        assert run(*program, command=command) == (["traced", "libevrpc"], "")


@pytest.mark.slow
def test_opentelemetry_traces_both_ends_after_install(run):
    words, errors = run(
        "import libevrpc.grpc; libevrpc.grpc.install()",
        HELPERS,
        """
        import queue
        from opentelemetry import trace
        from opentelemetry.instrumentation import grpc as agent
        from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

        class Spans(SpanProcessor):
            on_end = (ended := queue.SimpleQueue()).put

        (provider := TracerProvider()).add_span_processor(Spans())
        trace.set_tracer_provider(provider)
        agent.GrpcInstrumentorClient().instrument()
        agent.GrpcInstrumentorServer().instrument()
        server, address = serve()
        print(maker(server), call(grpc.insecure_channel(address)))
        spans = [Spans.ended.get(timeout=10) for _ in range(2)]
        print(*sorted(each.kind.name for each in spans), len({s.context.trace_id for s in spans}))
        """,
        command=(),
    )
    assert (words, errors) == (["libevrpc", "echo", "CLIENT", "SERVER", "1"], "")


WRAPPING = """
import functools, libevrpc.grpc
for module in (grpc, grpc.aio):
    for name in ("server", "insecure_channel"):
        inner = getattr(module, name)
        setattr(module, name, functools.wraps(inner)(lambda *given: inner(*given)))
"""


@pytest.mark.slow
def test_a_late_install_is_refused_and_changes_nothing(run):
    words, errors = run(
        HELPERS,
        WRAPPING,
        """
        import atexit
        atexit.register(lambda: print(grpc.secure_channel.__globals__["__name__"]))
        libevrpc.grpc.install()
        """,
        command=(),
        status=1,
    )
    assert words == ["grpc"]
    assert "UsageError: grpc.server, grpc.insecure_channel, grpc.aio.server" in errors


@pytest.mark.slow
def test_our_own_factories_warn_once_of_each_wrapper_that_they_skip(run):
    _, errors = run(
        HELPERS,
        WRAPPING,
        """
        for _ in range(2):
            libevrpc.grpc.server(), libevrpc.grpc.aio.server()
            libevrpc.grpc.channel("127.0.0.1:1").close()
            libevrpc.grpc.aio.channel("127.0.0.1:1")
            libevrpc.grpc.channel("127.0.0.1:1", grpc.local_channel_credentials()).close()
        """,
        command=(),
    )
    skipped = [line.partition(" is wrapped")[0] for line in errors.splitlines()]
    expected = "server", "aio.server", "insecure_channel", "aio.insecure_channel"
    assert skipped == [f"grpc.{each}" for each in expected]


@pytest.mark.slow
def test_an_agent_inside_of_grpcio_is_named(run):
    _, errors = run(
        HELPERS, "import grpc._server; grpc._server._call_behavior = lambda: None; serve()"
    )
    assert "grpc._server._call_behavior, and sees no call of libevrpc" in errors


@pytest.mark.slow
def test_the_credentials_of_a_server(run):
    words, errors = run(
        HELPERS,
        TLS,
        """
        configuration = grpc.ssl_server_certificate_configuration(iter([pair]))
        cases = [
            (grpc.ssl_server_credentials([pair]), trusting),
            (grpc.ssl_server_credentials([pair], issuer.cert_pem.bytes(), True), trusting),
            (grpc.dynamic_ssl_server_credentials(configuration, lambda: configuration), trusting),
            (grpc.local_server_credentials(), grpc.local_channel_credentials()),
        ]
        server = grpc.server(ThreadPoolExecutor(2), handlers())
        ports = [server.add_secure_port("127.0.0.1:0", each) for each, _ in cases]
        server.start()
        for port, (_, credentials) in zip(ports, cases):
            print(call(grpc.secure_channel(f"127.0.0.1:{port}", credentials)))
        """,
    )
    assert words == ["echo", "UNAVAILABLE", "echo", "echo"]
    assert "grpcio serves" not in errors


@pytest.mark.slow
@pytest.mark.parametrize("library", ["grpc", "grpc.aio"])
def test_a_port_that_we_cannot_serve_gets_the_same_handlers_from_grpcio(run, library):
    words, errors = run(
        HELPERS,
        TLS,
        f"library = {library}",
        """
        async def wait(result):
            return await result if asyncio.iscoroutine(result) else result

        async def main():
            server = library.server(ThreadPoolExecutor(2))
            server.add_generic_rpc_handlers(iter(handlers()))
            ours = server.add_insecure_port("127.0.0.1:0")
            theirs = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair] * 2))
            abstract = f"unix-abstract:libevrpc-test-{os.getpid()}"
            server.add_insecure_port(abstract)
            await wait(server.start())
            for _ in range(2):
                for channel in (
                    grpc.insecure_channel(f"127.0.0.1:{ours}"),
                    grpc.secure_channel(f"127.0.0.1:{theirs}", trusting),
                    grpc.insecure_channel(abstract),
                ):
                    print(await asyncio.to_thread(call, channel))
                await wait(server.stop(5))
                print(await wait(server.wait_for_termination(10)))

        asyncio.run(main())
        """,
    )
    assert words == ["echo"] * 3 + ["False"] + ["UNAVAILABLE"] * 3 + ["False"]
    assert "grpcio serves the port '127.0.0.1:0': 2 pairs" in errors
    assert errors.count("grpcio serves the channel to 'unix-abstract:") == 1


@pytest.mark.slow
def test_what_only_grpcio_has_stays_with_it(run):
    words, errors = run(
        HELPERS,
        """
        policy = [("grpc.lb_policy_name", "weighted_round_robin")]
        made = [
            grpc.insecure_channel("xds:///shop"),
            grpc.insecure_channel("http://127.0.0.1:1"),
            grpc.insecure_channel("127.0.0.1:1", policy),
            grpc.insecure_channel("127.0.0.1:2", [("grpc.service_config", "[")]),
            grpc.secure_channel("127.0.0.1:3", grpc.alts_channel_credentials()),
            grpc.secure_channel("127.0.0.1:4", grpc.ssl_channel_credentials(b"no PEM")),
            grpc.server(ThreadPoolExecutor(1), xds=True),
        ]
        print(*map(maker, made), flush=True)
        os._exit(0)
        """,
    )
    assert words == ["grpc"] * 7
    assert errors.count("grpcio serves") == 7


@pytest.mark.slow
def test_a_process_that_gevent_has_patched_keeps_grpcio(run):
    words, errors = run(
        "from gevent import monkey; monkey.patch_select()",
        HELPERS,
        "server, address = serve(); print(maker(server), call(grpc.insecure_channel(address)))",
    )
    assert (words, errors.count("gevent or eventlet")) == (["grpc", "echo"], 2)


@pytest.fixture
def token_file(tmp_path):
    path = tmp_path / "token"
    path.touch(0o600)
    path.write_text("a-token-of-the-cluster-that-is-long-enough")
    return str(path)


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["TOKEN_FILE", "TLS_CERT_FILE"])
def test_no_port_escapes_the_protection_that_the_environment_asks_for(run, token_file, setting):
    own = trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem
    own.write_to_path(cert_file := f"{token_file}.pem")
    variable = {f"LIBEVRPC_SERVER_{setting}": token_file if "TOKEN" in setting else cert_file}
    program = HELPERS, "grpc.server(None).add_insecure_port('unix-abstract:shop')"
    _, errors = run(*program, status=1, **variable)
    assert "would ignore the tokens" in errors


@pytest.mark.slow
def test_a_wrong_variable_is_an_error_and_no_reason_for_grpcio(run):
    _, errors = run(HELPERS, "serve()", status=1, LIBEVRPC_SERVER_WORKERS="many")
    assert "LIBEVRPC_SERVER_WORKERS" in errors


@pytest.mark.slow
def test_only_our_own_targets_get_the_token_of_the_environment(run, token_file):
    words, _ = run(
        HELPERS,
        """
        def has_token(request, context):
            return b"%d" % ("authorization" in dict(context.invocation_metadata()))

        server, address = serve(has_token)
        print(*(call(grpc.insecure_channel(each)) for each in (address, f"list://{address}")))
        """,
        LIBEVRPC_CLIENT_TOKEN_FILE=token_file,
    )
    assert words == ["0", "1"]


@pytest.mark.slow
def test_the_registry_comes_from_the_environment(run, tmp_path):
    peer, client = free_ports(2)
    (tmp_path / "list").write_text(f"1 127.0.0.1 {peer} {client}\n")
    with CenterNode(1, tmp_path / "list", data_dir=str(tmp_path / "data"), in_process=True) as node:
        words, _ = run(
            HELPERS,
            """
            server, _ = serve()
            with grpc.insecure_channel(os.environ["LIBEVRPC_SERVER_REGISTRY"]) as channel:
                print(channel.unary_unary("/t.T/M")(b"found", 30, wait_for_ready=True).decode())
            """,
            LIBEVRPC_SERVER_REGISTRY=f"center://{node.address}",
            LIBEVRPC_SERVER_STATE_DIR=str(tmp_path),
            LIBEVRPC_CLIENT_STATE_DIR=str(tmp_path),
        )
    assert words == ["found"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("initializer", "before_stop"), [(None, ""), (None, "pool.shutdown(wait=False)"), ("int", "")]
)
def test_the_exit_waits_for_a_handler_that_the_stop_has_left(run, initializer, before_stop):
    program = f"""
        import atexit, threading, time
        begun, stopped = threading.Event(), threading.Event()

        def slow(request, context):
            begun.set()
            stopped.wait(20)
            time.sleep(0.2)  # An exit that does not wait comes in this time.
            print("handler")

        pool = ThreadPoolExecutor(2, initializer={initializer})
        server = grpc.server(pool, handlers(slow))
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        atexit.register(print, "exit")
        with grpc.insecure_channel(f"127.0.0.1:{{port}}") as channel:
            future = channel.unary_unary("/t.T/M").future(b"")
            begun.wait(20)
            {before_stop}
            server.stop(None)
        print("stop")
        stopped.set()
        """
    ours, _ = run(HELPERS, program, command=RUN)
    assert ours == run(HELPERS, program, command=())[0] == ["stop", "handler", "exit"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "serving",
    [
        "server = grpc.server(Daemons(), handlers(blocked))",
        "server = grpc.aio.server(Daemons(), handlers(blocked))",
        "blocked.experimental_thread_pool = Daemons();"
        " server = grpc.server(ThreadPoolExecutor(2), handlers(blocked))",
    ],
    ids=["plain", "async", "pool of a handler"],
)
def test_the_exit_leaves_a_cancelled_handler_on_a_daemon_thread(run, serving):
    program = f"""
        import atexit, inspect, threading
        from concurrent.futures import Future
        begun = threading.Event()

        class Daemons(ThreadPoolExecutor):
            def submit(self, *job):
                threading.Thread(target=job[0], args=job[1:], daemon=True).start()
                return Future()

        def blocked(request, context):
            begun.set()
            threading.Event().wait()

        async def done(result):
            return await result if inspect.isawaitable(result) else result

        async def main():
            {serving}
            port = server.add_insecure_port("127.0.0.1:0")
            await done(server.start())
            with grpc.insecure_channel(f"127.0.0.1:{{port}}") as channel:
                future = channel.unary_unary("/t.T/M").future(b"")
                print(await asyncio.to_thread(begun.wait, 20))
                await done(server.stop(0))

        atexit.register(print, "exit")
        asyncio.run(main())
        """
    ours, _ = run(HELPERS, program, command=RUN)
    assert ours == run(HELPERS, program, command=())[0] == ["True", "exit"]


@pytest.mark.slow
def test_a_list_without_a_policy_stays_with_its_first_server_that_works(run):
    words, _ = run(
        HELPERS,
        """
        servers = [serve(lambda *_, own=each: own) for each in (b"a", b"b", b"c")]
        with grpc.insecure_channel("ipv4:" + ",".join(each for _, each in servers)) as channel:
            method = channel.unary_unary("/t.T/M")
            print(b"".join(method(b"") for _ in range(8)).decode())
            servers[0][0].stop(None)
            print(b"".join(method(b"") for _ in range(8)).decode())
        """,
    )
    assert words == ["a" * 8, "b" * 8]


@pytest.mark.slow
def test_the_wait_for_a_connection_raises_the_error_of_a_refused_stream(run):
    """Google's clients retry only such an error, and not one that the first read raises."""
    program = """
        import threading
        begun, awaited = threading.Event(), threading.Event()

        def refuse(request, context):
            begun.set()
            awaited.wait(20)
            context.abort(grpc.StatusCode.UNAVAILABLE, "later")

        async def main():
            async with grpc.aio.insecure_channel(address) as channel:
                call = channel.unary_stream("/t.T/M")(b"")
                waiting = asyncio.create_task(call.wait_for_connection())
                await asyncio.to_thread(begun.wait, 20)
                awaited.set()
                try:
                    await waiting
                except grpc.RpcError as error:
                    print(error.details())

        server, address = serve(refuse, "unary_stream")
        asyncio.run(main())
        """
    assert run(HELPERS, program)[0] == run(HELPERS, program, command=())[0] == ["later"]


@pytest.mark.slow
def test_the_proxy_variables(run):
    program = """
        for name in ("http_proxy", "https_proxy", "grpc_proxy"):
            os.environ[name] = f"http://{name}@{os.environ['PROXY']}"
            print(call(grpc.insecure_channel(f"{name.replace('_', '-')}.invalid:1")))
        os.environ["grpc_proxy"] = ""
        print(call(grpc.insecure_channel(os.environ["SERVER"])))
        """
    echo = handler("unary_unary", lambda request, _: request)
    with serving(grpc, M=echo) as site, connect_proxy(site.address) as proxy:
        seen = []
        for command in ((), RUN):
            words, _ = run(
                HELPERS, program, command=command, PROXY=proxy.address, SERVER=site.address
            )
            seen.append((words, proxy.requests.copy()))
            proxy.requests.clear()
    assert seen[0] == seen[1]
    assert (seen[0][0], len(set(seen[0][1]))) == (["echo"] * 4, 3)


@pytest.mark.slow
def test_without_install_a_proxy_variable_is_named_once(run):
    program = """
        import libevrpc.grpc
        server, address = serve()
        libevrpc.grpc.channel(address, options=[("grpc.enable_http_proxy", 0)]).close()
        libevrpc.grpc.channel("exempt.invalid:1").close()
        print("quiet", file=sys.stderr)
        print(call(libevrpc.grpc.channel(address)), call(libevrpc.grpc.channel(address)))
        """
    variables = {"https_proxy": "http://127.0.0.1:1", "no_proxy": ".invalid"}
    words, errors = run(HELPERS, program, command=(), **variables)
    quiet, warning = errors.splitlines()
    assert (words, quiet) == (["echo", "echo"], "quiet")
    assert "https_proxy has no effect" in warning


# -- the command ----------------------------------------------------------------------------------


def test_the_command_replaces_the_process_and_gets_its_own_arguments():
    script = 'echo $$ "$@"; kill -PIPE $$'
    command = [*RUN, "sh", "-c", script, "sh", "--json", "-h", "--"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.communicate(timeout=5 * WAIT_S)[0] == f"{process.pid} --json -h --\n"
    assert process.returncode == -signal.SIGPIPE


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "text"),
    [([], "name a command"), (["--", "server.py"], "libevrpc run python server.py")],
)
def test_a_command_that_cannot_run(words, text):
    done = subprocess.run([*RUN, *words], capture_output=True, text=True, check=False)
    assert (done.returncode, text in done.stderr) == (2, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "status", "text"),
    [
        ("sys.modules['libevrpc'] = None; import grpc; grpc.server", 0, "keeps grpcio"),
        ("sys.path[:] = [e for e in sys.path if 'packages' not in e]; import grpc", 1, "No module"),
    ],
)
def test_a_python_without_libevrpc_or_without_grpcio(run, program, status, text):
    assert text in run(f"import sys; {program}", status=status)[1]


@pytest.mark.slow
def test_the_order_of_the_path_does_not_matter(run):
    words, _ = run(
        """
        import importlib.util, sys
        sys.path.reverse()
        print(bool(importlib.util.find_spec("grpc").submodule_search_locations))
        """,
        HELPERS,
        "print(maker(serve()[0]))",
    )
    assert words == ["True", "libevrpc"]


@pytest.mark.slow
def test_what_programs_observe_beside_the_calls_is_as_on_grpcio(run):
    program = """
        import logging, queue, threading
        logging.basicConfig(level=logging.INFO, stream=sys.stdout)
        ends, hold = queue.SimpleQueue(), threading.Event()

        def read(requests, ended):
            ended.wait(10)
            try:
                ends.put([*requests])
            except grpc.RpcError:
                ends.put("error")

        def answer_early(requests, context):
            first, ended = next(requests), threading.Event()
            if not context.add_callback(ended.set):
                ended.set()
            if first == b"hold":
                ended.wait(10)
            threading.Thread(target=read, args=[requests, ended]).start()
            return b""

        def requests(first):
            yield first
            hold.wait(10)

        server, address = serve(answer_early, "stream_unary")
        with grpc.secure_channel(address, grpc.experimental.insecure_channel_credentials()) as c:
            method = c.stream_unary("/t.T/M")
            method(requests(b""))
            print(ends.get(timeout=10))
            print("Deadline Exceeded" in method.future(requests(b"hold"), timeout=1).details())
            print(ends.get(timeout=10))
            (future := method.future(requests(b"hold"))).cancel()
            print(future.details())
            hold.set()
        server.stop(None).wait()
        """
    theirs = run(HELPERS, "import grpc.experimental", program, command=())[0]
    assert theirs == ["[]", "True", "error", "Locally", "cancelled", "by", "application!"]
    assert run(HELPERS, "import grpc.experimental", program) == (theirs, "")


@pytest.mark.slow
def test_the_variables_of_a_cluster_do_not_reach_a_foreign_server(run, tmp_path):
    issuer = trustme.CA()
    issuer.cert_pem.write_to_path(tmp_path / "ca.pem")
    issuer.issue_cert("c").private_key_and_cert_chain_pem.write_to_path(tmp_path / "own.pem")
    variables = {"WIRE": "prpc", "COMPRESS": "snappy", "TLS": "required", "TLS_SERVER_NAME": "c"}
    variables |= {"TLS_CA_FILE": "ca.pem", "TLS_CERT_FILE": "own.pem", "TLS_KEY_FILE": "own.pem"}
    words, _ = run(
        HELPERS,
        TLS,
        """
        server = grpc.server.__wrapped__(ThreadPoolExecutor(2), handlers())
        plain = server.add_insecure_port("127.0.0.1:0")
        secure = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
        server.start()
        print(call(grpc.insecure_channel(f"127.0.0.1:{plain}")))
        print(maker(channel := grpc.secure_channel(f"127.0.0.1:{secure}", trusting)), call(channel))
        """,
        **{f"LIBEVRPC_CLIENT_{name}": value for name, value in variables.items()},
    )
    assert words == ["echo", "libevrpc", "echo"]


@pytest.mark.slow
def test_names_in_certificates_count_as_on_grpcio(run):
    program = """
        def outcome(certificate, name, option="ssl_target_name_override"):
            chain = certificate.private_key_pem.bytes(), certificate.cert_chain_pems[0].bytes()
            server = grpc.server(ThreadPoolExecutor(2), handlers())
            port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([chain]))
            server.start()
            options = [(f"grpc.{option}", name)]
            return call(grpc.secure_channel(f"127.0.0.1:{port}", trusting, options)) == "echo"

        print(outcome(issuer.issue_cert("shop.test"), "shop.test:443"))
        print(outcome(issuer.issue_cert("::1"), "[::1]:443"))
        common = issuer.issue_cert("127.0.0.2", common_name="shop.test")
        print(outcome(common, "shop.test"), outcome(common, "shop.test", "default_authority"))
        """
    for command in ((), RUN):
        assert run(HELPERS, TLS, program, command=command)[0] == ["True", "True", "True", "False"]


@pytest.mark.slow
def test_a_server_answers_no_health_check_that_grpcio_would_not(run):
    program = """
        import json
        config = {"loadBalancingPolicy": "round_robin", "healthCheckConfig": {"serviceName": "x"}}
        server, address = serve()
        print(call(grpc.insecure_channel(address, [("grpc.service_config", json.dumps(config))])))
        check = grpc.insecure_channel(address).unary_unary("/grpc.health.v1.Health/Check")
        print(check.future(b"").code().name)
        """
    for command in ((), RUN):
        assert run(HELPERS, program, command=command)[0] == ["echo", "UNIMPLEMENTED"]


@pytest.mark.slow
@pytest.mark.parametrize("servicer", ["HealthServicer", "aio.HealthServicer"])
def test_the_readiness_follows_the_programs_health_service(run, servicer):
    words, _ = run(
        HELPERS,
        f"""
        import inspect
        from grpc_health.v1 import health, health_pb2_grpc

        async def until(is_ready):
            while bool(server._rpc_host_.parts.membership.why_not_ready()) == is_ready:
                await asyncio.sleep(0.01)
            print(is_ready)

        async def main():
            global server
            server, servicer = grpc.aio.server(), health.{servicer}()
            health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
            server.add_insecure_port("127.0.0.1:0")
            await server.start()
            await until(True)
            if inspect.isawaitable(done := servicer.enter_graceful_shutdown()):
                await done
            await until(False)
            await server.stop(None)

        asyncio.run(asyncio.wait_for(main(), 20))
        print(server.rpc_server.settings.queue_max)
        soft = [("grpc.max_metadata_size", 1000)]
        print(grpc.server(None, options=soft).rpc_server.settings.header_bytes_max)
        print(grpc.insecure_channel("127.0.0.1:1", soft).client.settings.header_bytes_max)
        soft = [(b"grpc.max_metadata_size", 32000)]
        print(grpc.server(None, options=soft).rpc_server.settings.header_bytes_max)
        """,
    )
    assert words == ["True", "False", "100000", "16384", "16384", "40000"]


@pytest.mark.slow
def test_the_readiness_calls_no_code_of_the_program(run):
    program = """
        import functools, types
        from grpc_health.v1.health import HealthServicer
        from libevrpc.grpc.serving.own_health import ready_check_of

        def logged(function):
            return functools.wraps(function)(lambda *given: function(*given))

        class Decorated(HealthServicer):
            Check = logged(HealthServicer.Check)

        for check in (HealthServicer().Check, logged(HealthServicer().Check), Decorated().Check):
            print(ready_check_of(types.SimpleNamespace(unary_unary=check)) is not None)
        """
    assert run(program)[0] == ["True", "False", "False"]


@pytest.mark.slow
def test_more_cases_that_stay_with_grpcio(run):
    words, errors = run(
        HELPERS,
        """
        print(maker(grpc.insecure_channel("http://ada:secret/x@127.0.0.1:1")))
        server = grpc.server(None)
        uds = grpc.local_server_credentials(grpc.LocalConnectionType.UDS)
        print(server.add_secure_port("127.0.0.1:0", uds) > 0, maker(server.theirs))
        server = grpc.server(None)
        server.add_secure_port("unix:local.sock", grpc.local_server_credentials())  # for TCP
        print(maker(server.theirs))
        os.environ["https_proxy"] = "http://127.0.0.1:port"
        print(maker(grpc.insecure_channel("127.0.0.1:1")))
        """,
    )
    assert words == ["grpc", "True", "grpc", "grpc", "grpc"]
    assert errors.count("grpcio serves") == 4
    assert "secret" not in errors


@pytest.mark.slow
def test_a_python_without_grpcio_finds_none_and_keeps_its_own_folder(run, tmp_path):
    program = """
        import importlib.util, os, sys
        sys.path[:] = [each for each in sys.path if not os.path.isdir(f"{each}/grpc")]
        print(importlib.util.find_spec("grpc"))
        os.makedirs("own/grpc")
        sys.path.append("own")
        import grpc
        print(list(grpc.__path__)[0].endswith("own/grpc"))
        """
    assert run(program)[0] == ["None", "True"]


@pytest.mark.slow
def test_the_command_says_what_has_moved_and_what_cannot(run):
    program = "import grpc; grpc.insecure_channel('127.0.0.1:1')"
    assert run(program, command=(*RUN, "--verbose"))[1].endswith("uses libevrpc\n")
    assert "LIBEVRPC_SERVER_REGISTRY" in run("", command=(*RUN, "--registry", "x"), status=2)[1]
    assert "without quotes" in run("", command=(*RUN, "python app.py"), status=2)[1]
    isolated = *RUN, sys.executable, "-B", "-uI", "-c", ""
    assert "keeps grpcio" in run("", command=isolated)[1]
    assert not run("", command=(*RUN, sys.executable, "-c", "", "-I"))[1]


@pytest.mark.slow
def test_other_users_of_the_import_system(run):
    program = """
        import importlib.machinery, pkgutil, sys
        class Hook:
            find_spec = importlib.machinery.PathFinder.find_spec
        sys.meta_path.insert(0, Hook())
        import grpc
        print(type(grpc.insecure_channel("127.0.0.1:1")).__module__.partition(".")[0])
        finder = pkgutil.get_importer(next(each for each in sys.path if each.endswith("preload")))
        print(finder.find_spec("acme"), finder.find_module("acme"))  # as pkg_resources asks
        """
    assert run(program)[0] == ["libevrpc", "None", "None"]


@pytest.mark.slow
def test_calls_without_a_channel_of_their_own_are_served(run):
    program = """
        from grpc import _simple_stubs, experimental
        server, address = serve()
        for _ in range(2):  # the second call finds its channel in grpcio's cache
            print(experimental.unary_unary(
                b"echo", address, "/t.T/M", insecure=True, timeout=10, _registered_method=True
            ).decode())
        print(*(maker(each) for each, _ in _simple_stubs.ChannelCache.get()._mapping.values()))
        server.stop(None).wait()
        """
    words = run(HELPERS, program)[0]
    assert (words[:2], set(words[2:])) == (["echo", "echo"], {"libevrpc"})


@pytest.mark.slow
def test_the_stand_in_alone_finds_no_grpcio_or_another_package(run, tmp_path):
    (tmp_path / "agent").mkdir()
    (tmp_path / "agent/sitecustomize.py").touch()  # it hides ours, and runs no other
    (tmp_path / "other/grpc").mkdir(parents=True)
    (tmp_path / "other/grpc/__init__.py").write_text("name = 'other'")
    program = """
        import os, sys
        sys.path[:] = [each for each in sys.path if not os.path.isdir(f"{each}/grpc")]
        try:
            import grpc
        except ModuleNotFoundError as error:
            print(error.name)
        sys.path.append("other")
        import grpc
        print(grpc.name, "libevrpc" in sys.modules)
        """
    launcher = "sh", "-c", 'PYTHONPATH="agent:$PYTHONPATH" exec "$@"', "sh"
    assert run(program, command=(*RUN, *launcher)) == (["grpc", "other", "False"], "")


@pytest.mark.slow
def test_an_error_of_a_hidden_sitecustomize_is_shown(run, tmp_path):
    (tmp_path / "agent").mkdir()
    (tmp_path / "agent/sitecustomize.py").write_text("import missing_agent")
    launcher = "sh", "-c", 'PYTHONPATH="$PYTHONPATH:agent" exec "$@"', "sh"
    assert "missing_agent" in run("", command=(*RUN, *launcher))[1]


def test_the_preloaded_modules_do_nothing_under_their_own_names(run):
    program = """
        import sys
        finders = list(sys.meta_path)
        import libevrpc.cli.preload.grpc, libevrpc.cli.preload.sitecustomize
        print(sys.meta_path == finders, "grpc" in sys.modules)
        """
    assert run(program, command=()) == (["True", "False"], "")


@pytest.mark.slow
def test_secure_asyncio_channels_move_over_unless_only_grpcio_can_serve_them(run):
    program = """
        async def main():
            server = grpc.server(ThreadPoolExecutor(2), handlers())
            port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
            server.start()
            for options in ([], [("grpc.lb_policy_name", "weighted_round_robin")]):
                async with grpc.aio.secure_channel(f"127.0.0.1:{port}", trusting, options) as made:
                    echo = await made.unary_unary("/t.T/M")(b"echo", timeout=10)
                    print(maker(made), echo.decode())
            server.stop(None).wait()

        asyncio.run(main())
        """
    assert run(HELPERS, TLS, program)[0] == ["libevrpc", "echo", "grpc", "echo"]
