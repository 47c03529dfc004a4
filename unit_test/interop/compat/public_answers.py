"""What a checkout's programs print and answer while they run: first lines, `--json` keys, HTTP."""

from __future__ import annotations

import configparser
import contextlib
import importlib
import io
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from unittest import mock

Entry = dict[str, Any]

JSON = {"Content-Type": "application/json"}


def program() -> Callable[..., int]:
    """Return what the installed program `libevrpc` runs, of the checkout we are in."""
    setup = configparser.ConfigParser()
    setup.read("setup.cfg")
    script, *_ = setup["options.entry_points"]["console_scripts"].split("\n")[1:]
    module, _, function = script.partition("= ")[2].partition(":")
    main: Callable[..., int] = getattr(importlib.import_module(module), function)
    return main


def answers() -> Iterator[tuple[str, Entry]]:
    """Start a center, servers and a registry; yield what they print and answer."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        os.environ.update(
            PYTHONPATH=os.pathsep.join(sys.path[:2]), XDG_STATE_HOME=str(folder / "state")
        )
        nowhere, *ports = (stack.enter_context(bound_port()) for _ in range(3))
        peer, client = (each.getsockname()[1] for each in ports)
        centers = folder / "centers_list"
        centers.write_text(f"1 127.0.0.1 {peer} {client}\n")
        programs = {
            "-m center": ("-m", "center", "--id", "1", "--centers-list", str(centers)),
            "samples/echo/server.py": (
                *("samples/echo/server.py", "--listen", "127.0.0.1:0"),
                *("--registry", f"center://127.0.0.1:{client}"),
            ),
            "samples/plain_object/server.py": (
                *("samples/plain_object/server.py", "--listen", "127.0.0.1:0"),
            ),
            "libevrpc registry": (
                *("-c", "import sys, public_answers; sys.exit(public_answers.program()())"),
                *("registry", "--listen", "127.0.0.1:0"),
            ),
        }
        addresses = {}
        for name, words in programs.items():
            line = stack.enter_context(started(*words))
            addresses[name] = line.split()[-1]
            yield f"{name} prints", {"first_line": re.sub(r"\d+(\.\d+)*", "N", line.rstrip())}
        center, echo, plain, registry = addresses.values()
        yield from from_commands(
            center, echo, plain, f"127.0.0.1:{nowhere.getsockname()[1]}", folder
        )
        yield from from_server(echo)
        yield from from_registry(registry)
        yield from from_steering(registry, folder)


@contextlib.contextmanager
def bound_port() -> Iterator[socket.socket]:
    """Reserve a port; only a program that sets SO_REUSEADDR can listen there."""
    with socket.socket() as bound:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(("127.0.0.1", 0))
        yield bound


@contextlib.contextmanager
def started(*words: str) -> Iterator[str]:
    """Run a program; give its first line, and end it at last."""
    command = ["setpriv", "--pdeathsig", "TERM", sys.executable, *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as it:
        try:
            assert it.stdout is not None
            line = it.stdout.readline()
            assert line, f"{words} prints nothing"
            yield line
        finally:
            it.terminate()


def from_commands(
    center: str, echo: str, plain: str, nowhere: str, folder: Path
) -> Iterator[tuple[str, Entry]]:
    """Yield exit status and keys of what `libevrpc ... --json` prints."""
    key, token = str(folder / "key"), str(folder / "token")
    method, request = "echo.EchoService/Echo", ("-d", '{"request": "hi"}')
    asked("call", f"center://{center}", method, "--timeout", "60")  # waits until it is registered
    commands = {
        "bench": ("bench", echo, method, *request, "-n", "10"),
        "call": ("call", echo, method, *request),
        "call of a plain object": ("call", plain, "Foo.Sum", "-d", "[1, 2]"),
        "call of an unknown method": ("call", echo, "echo.EchoService/Nope"),
        "call of nobody": ("call", nowhere, method),
        "call without arguments": ("call",),
        "health": ("health", echo),
        "keygen center": ("keygen", "center", key),
        "keygen public": ("keygen", "public", key),
        "keygen token": ("keygen", "token", token),
        "list of a cluster": ("list", f"center://{center}"),
        "list of a plain object": ("list", plain),
        "list of a server": ("list", echo),
        "status": ("status", center),
    }
    for name, words in commands.items():
        yield f"libevrpc {name} prints", asked(*words)


def from_steering(registry: str, folder: Path) -> Iterator[tuple[str, Entry]]:
    """Yield what the commands of an operator print."""
    token, target = str(folder / "ops.token"), f"http://{registry}/_tinyrpc_/registry"
    asked("keygen", "token", token, "--name", "ops")
    server = ("samples/echo/server.py", "--listen", "127.0.0.1:0", "--registry", target)
    variables = {"LIBEVRPC_SERVER_TOKEN_FILE": token, "LIBEVRPC_SERVER_ADMINS": "ops"}
    with mock.patch.dict(os.environ, variables), started(*server) as line:
        for command in ("weight 2", "share 30", "drain", "drain --force", "resume --reset"):
            name, *rest = command.split()
            printed = asked(name, line.split()[-1], *rest, "--token-file", token)
            yield f"libevrpc {command} prints", printed


def asked(*words: str) -> Entry:
    """Run a command; return its exit status and the keys of its JSON."""
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        status = program()([*words, "--json"])
    return {"exit_status": int(status), "keys": keys_of(printed.getvalue())}


def keys_of(text: str | bytes) -> list[str]:
    """Return the path of each key in a JSON text, `[]` for the elements of a list."""
    found = set()

    def look(value: Any, path: str) -> None:
        if isinstance(value, dict):
            for key, each in value.items():
                found.add(f"{path}{key}")
                look(each, f"{path}{key}.")
        elif isinstance(value, list):
            for each in value:
                look(each, f"{path}[].")

    look(json.loads(text), "")
    return sorted(found)


def from_server(address: str) -> Iterator[tuple[str, Entry]]:
    """Yield what a server answers over HTTP."""
    method = "/echo.EchoService/Echo"
    yield http(address, "GET", "/health")
    yield http(address, "GET", "/debug/services")
    yield http(address, "GET", "/debug/tinyrpc")
    yield http(address, "GET", "/debug/geerpc")
    yield http(address, "POST", method, JSON, b'{"request": "hi"}')
    yield http(address, "POST", method, {"Content-Type": "application/x-protobuf"}, b"")
    yield http(address, "POST", method, {"Content-Type": "application/proto"}, b"")
    yield http(address, "POST", "/echo.EchoService/Nope", JSON, b"{}")
    yield http(address, "CONNECT", "/_tinyrpc_")
    yield http(address, "CONNECT", "/_geeprc_")


def from_registry(address: str) -> Iterator[tuple[str, Entry]]:
    """Yield what the HTTP registry answers, to original programs and to ours."""
    for path, name in (("/_tinyrpc_/registry", "Tinyrpc"), ("/_geerpc_/registry", "Geerpc")):
        server = {f"X-{name}-Server": "tcp@127.0.0.1:1"}
        record = (
            b'{"v":1,"address":"127.0.0.1:1","services":["a.B"],"weight":1.0,"tags":[],"limit":0}'
        )
        yield http(address, "POST", path, server)
        yield http(address, "POST", path, {**server, **JSON, "X-Libevrpc-Expiry": "10"}, record)
        yield http(address, "GET", path)
        yield http(address, "GET", path, {"Accept": "application/json"})
        yield http(address, "DELETE", path, server)


def http(
    address: str, method: str, path: str, headers: dict[str, str] | None = None, body: bytes = b""
) -> tuple[str, Entry]:
    """Ask; return the request's name, and status, type, own headers and keys of the answer."""
    headers = headers or {}
    with contextlib.closing(HTTPConnection(address, timeout=10)) as connection:
        connection.request(method, path, body or None, headers)
        response = connection.getresponse()
        kind = response.headers.get_content_type() if "Content-Type" in response.headers else ""
        text = b"" if method == "CONNECT" else response.read()
    own = sorted(name for name in response.headers if name.startswith("X-"))
    shown = "".join(f", {name}" for name in headers if name not in ("Content-Type", "Accept"))
    kinds = "".join(f" {headers[name]}" for name in ("Content-Type", "Accept") if name in headers)
    return f"HTTP {method} {path}{kinds}{shown}", {
        "status": response.status,
        "type": kind,
        "headers": own,
        "keys": keys_of(text) if kind == "application/json" else [],
    }
