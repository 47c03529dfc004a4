"""A server offers no function and no parameter that the program's author has not meant for it."""

import logging
import queue
from types import ModuleType
from typing import Annotated

import fastapi
import pydantic
import pytest

import libevrpc
from libevrpc import RpcServer, UsageError
from libevrpc.gen import health_pb2
from libevrpc.server.services.handlers import public_methods

MODULE = """
import functools, os.path
from functools import lru_cache, partial
from os import getenv, path
from pathlib import Path
from random import randint

def greet(name): return name
@lru_cache
def cached(): return 1
greet_ada = partial(greet, "ada")
home, quick = partial(getenv, "HOME"), lru_cache(getenv)
"""
type User = Annotated[str, fastapi.Depends(str)]


def test_a_module_serves_what_it_defines_and_exports(caplog):
    exec(MODULE, vars(module := ModuleType("greetings")))
    with caplog.at_level(logging.WARNING):
        assert list(public_methods(module, "M", None)) == ["cached", "greet", "greet_ada"]
    assert "skipped getenv, home" in caplog.text
    module.__all__ = ["greet", "getenv"]
    assert list(public_methods(module, "M", None)) == ["greet"]
    assert list(public_methods(module, "M", ["randint"])) == ["greet", "randint"]


@pytest.mark.parametrize("base", [dict, queue.Queue, pydantic.BaseModel])
def test_an_object_serves_nothing_that_it_inherits_from_a_library(base):
    middle = type("Middle", (base,), {"__module__": "other", "count": lambda self: 1})

    class Store(middle):
        def find(self): ...

    assert list(public_methods(Store(), "Store", [])) == ["count", "find"]


def test_an_object_of_a_library_serves_the_methods_of_its_package():
    assert "put" in public_methods(queue.LifoQueue(), "Queue", [])


@pytest.mark.parametrize("kind", ["typed", "implementation", "plain", "protobuf"])
@pytest.mark.parametrize(
    ("hint", "default"),
    [
        (str, fastapi.Depends(str)),
        (str, fastapi.Header()),
        (Annotated[str, fastapi.Security(str)], ""),
        (Annotated[str, fastapi.Cookie()] | None, None),
        (User, ""),
    ],
)
def test_a_parameter_that_fastapi_would_supply_is_refused(kind, hint, default):
    @libevrpc.service
    class Declared:
        def read(self, request: int, user: str = "") -> None: ...

    class Mail(Declared if kind == "implementation" else object):
        def read(self, request: int, user: hint = default) -> None:
            return None

    def add(server):
        if kind == "protobuf":
            [service] = health_pb2.DESCRIPTOR.services_by_name.values()
            server.add_service(dict.fromkeys(service.methods_by_name, Mail().read), service)
        else:
            server.add_object((libevrpc.service(Mail) if kind == "typed" else Mail)())

    with pytest.raises(UsageError, match="parameter user: (FastAPI's|Pydantic's Field)"):
        add(RpcServer())
