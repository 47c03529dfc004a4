"""Two versions of a module, made of one text in which `<<old ~ new>>` marks each change."""

import re
import textwrap
from typing import Any

_CHANGE = re.compile(r"<<(.*?) ?~ ?(.*?)>>", re.DOTALL)
_IMPORTS = """
import enum
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import *
from uuid import UUID, uuid4

import msgspec
import pydantic
from msgspec import Meta, Struct
from pydantic import AliasChoices, BaseModel, Field

import libevrpc
from libevrpc import StatusCode, service
"""


def sources_of(text: str) -> list[str]:
    """Return the old and the new source."""
    return [_CHANGE.sub(side, textwrap.dedent(text)) for side in (r"\1", r"\2")]


def modules_of(text: str) -> list[dict[str, Any]]:
    """Run both versions with the usual imports, and return their names."""
    modules = []
    for source in sources_of(text):
        modules.append({"__name__": "shop"})
        exec(compile(_IMPORTS + source, "shop.py", "exec", dont_inherit=True), modules[-1])
    return modules
