"""A description that was saved in any format still means the service that it was saved of.

`libevrpc describe unit_test.interop.compat.test_interface:NAME --json` has written the samples.
"""

import enum
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import pydantic
import pytest

import libevrpc
from libevrpc import testing
from libevrpc.cli.main import main


class Size(enum.Enum):
    SMALL = "s"
    OTHER = "other"

    @classmethod
    def _missing_(cls, value: object) -> Size:
        return cls.OTHER


class Line(pydantic.BaseModel, extra="forbid"):
    count: int = pydantic.Field(1, gt=0, alias="n")
    note: bytes | None = None


class Order(msgspec.Struct, omit_defaults=True, tag=True):
    lines: list[Line]
    mode: Literal["now", "later"] = "now"


@dataclass
class SoldError(Exception):
    left: dict[int, Size]


@libevrpc.service(errors=[SoldError])
class Shop:
    def place(self, order: Order, tries: Annotated[int, msgspec.Meta(ge=1)] = 3) -> Size:
        return Size.SMALL

    def pack(self, boxes: Iterator[tuple[int, str]]) -> Iterator[Path]:
        yield Path()


@libevrpc.service(key="user", spill=True)
class Cache:
    def get(self, user: str) -> int:
        return 0


@pytest.mark.live
@pytest.mark.parametrize(("number", "kind"), [(1, Shop), (2, Cache)])
def test_each_format_is_read_and_finds_no_change(
    number: int, kind: type, capsys: pytest.CaptureFixture[str]
) -> None:
    sample = str(Path(__file__).with_name(f"interface_{number}.json"))
    with testing.serve(kind()) as served:
        assert main(["breaking", served.address, "--against", sample, "--json"]) == 0
    assert f'"services": ["{kind.__name__}"], "findings": []' in capsys.readouterr().out
