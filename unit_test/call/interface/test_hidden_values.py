"""No description or page shows a value that `repr` hides, and `breaking` does not miss it."""

import json
import urllib.request
from typing import Any

import pytest

from libevrpc import testing
from libevrpc.call.contract import contract_of
from libevrpc.call.interface.changes import compare
from libevrpc.call.interface.format import HIDDEN, Service, read_interface, write_interface
from libevrpc.server.monitoring.openapi import openapi_page
from libevrpc.server.services.typed_services import offer_of_class
from unit_test.call.interface.test_rules import findings_of, interface_of
from unit_test.support.versions import modules_of

OWN_REPR = "def __repr__(self): return 'T()'"
PLAIN = "size: int = 4711; key: str = KEY"
FLAGGED = "size: int = 4711; key: str = {}(default=KEY, repr=False)"
DATACLASS = f"@dataclass(frozen=True)\nclass T: {FLAGGED.format('field')}"
WITH_FLAG = {
    "dataclass": DATACLASS,
    "slots": DATACLASS.replace("frozen=True", "frozen=True, slots=True"),
    "attrs": f"@attrs.frozen\nclass T: {FLAGGED.format('attrs.field')}",
    "attrs function": "@attrs.frozen\nclass T: size: int = 4711;"
    " key: str = attrs.field(default=KEY, repr=lambda _: '***')",
    "model": f"class T(BaseModel, frozen=True): {FLAGGED.format('Field')}",
    "alias": "class T(BaseModel, frozen=True): size: int = 4711;"
    " key: str = Field(KEY, repr=False, alias='k')",
    "pydantic dataclass": "@pydantic.dataclasses.dataclass(frozen=True)\n"
    f"class T: {FLAGGED.format('Field')}",
    "secret": "class T(BaseModel, frozen=True): size: int = 4711;"
    " key: pydantic.SecretStr = pydantic.SecretStr(KEY)",
    "bare secret": "class T(BaseModel, frozen=True, validate_default=True): size: int = 4711;"
    " key: pydantic.SecretStr = KEY",
}
WITH_OWN_REPR = {
    "own dataclass": f"@dataclass(frozen=True)\nclass T:\n    {PLAIN}\n    {OWN_REPR}",
    "no repr": f"@dataclass(frozen=True, repr=False)\nclass T: {PLAIN}",
    "own model": f"class T(BaseModel, frozen=True):\n    {PLAIN}\n    {OWN_REPR}",
    "own arguments": f"class T(BaseModel, frozen=True):\n    {PLAIN}\n"
    "    def __repr_args__(self): return []",
    "own struct": f"class T(Struct, frozen=True):\n    {PLAIN}\n    {OWN_REPR}",
    "own tuple": f"class T(NamedTuple):\n    {PLAIN}\n    {OWN_REPR}",
    "own text": f"class T(str):\n    {OWN_REPR}\n    def __new__(cls): return str.__new__(cls, KEY)"
    "\nT.hint = str",
    "own dict": f"class T(dict):\n    {OWN_REPR}\n    __hash__ = None\n"
    "    def __init__(self): self['a'] = KEY\nT.hint = dict[str, str]",
    "registered": "class T:\n    def __init__(self, key=KEY): self.key = key\n"
    "libevrpc.register_type(T, sent_as=str, encode=lambda each: each.key, decode=T)",
}
CLASSES = WITH_FLAG | WITH_OWN_REPR
SERVICE = """
H = getattr(T, 'hint', T)
class Model(BaseModel): one: H = T(); many: dict[str, list[H]] = {'a': [T()]}
@dataclass
class Holder: many: tuple[H, ...] = (T(),)
@service
class Api:
    def take(self, one: H = T(), many: list[H] = [T()], own: list[H] = ...) -> H: ...
    def hold(self, holder: Holder = Holder(), model: MODEL = None) -> Holder: ...
class Shop(Api):
    def take(self, one=T(), many=[T()], own=[T()]): pass
    def hold(self, holder=Holder(), model=None): pass
"""


def versions_of(name: str) -> list[Any]:
    text = SERVICE.replace("MODEL", "Optional[Model]")
    if name in ("attrs", "attrs function", "own struct", "registered"):  # No model can hold them.
        text = SERVICE.replace("MODEL", "None").replace("class Model", "# ")
    source = f"import attrs\nKEY = '<<sesame ~ other>>'\n{CLASSES[name]}{text}"
    return [each["Shop"] for each in modules_of(source)]


def published(kind: type) -> str:
    offer = offer_of_class(kind, contract_of(kind))
    interface = offer.interface(reveals=True)
    return f"{offer.description}{interface}{openapi_page([offer], False).body!r}"


@pytest.mark.slow
@pytest.mark.parametrize("name", CLASSES)
def test_nothing_that_is_published_depends_on_a_hidden_value(name: str) -> None:
    first, second = map(published, versions_of(name))
    assert "sesame" not in first
    assert first == second  # so there is no digest either
    if name in WITH_FLAG:
        assert "size: int = 4711" in first
        assert "Default: `4711`" in first


@pytest.mark.live
def test_the_pages_have_only_the_plain_default() -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with testing.serve(versions_of("dataclass")[0]()) as served:
        for page in ("docs", "openapi.json"):
            with opener.open(f"http://{served.address}/{page}") as answer:
                text = answer.read().decode()
            assert ("4711" in text, "sesame" in text) == (True, False)


@pytest.mark.parametrize("base", ["Struct", "NamedTuple"])
def test_the_usual_repr_of_a_library_hides_nothing(base: str) -> None:
    source = f"class T({base}): size: int = 4711\n@service\nclass Shop:\n"
    text = published(modules_of(f"{source}    def take(self, one: T = T()) -> T: ...")[0]["Shop"])
    assert ("size: int = 4711" in text, HIDDEN in text) == (True, False)


def test_the_key_of_a_mark_is_hidden() -> None:
    module, _ = modules_of("""
        @dataclass(frozen=True)
        class Signed:
            rounds: int = 4711
            key: str = field(default='sesame', repr=False)
            def __get_pydantic_core_schema__(self, source, handler): return handler(source)
        class T(BaseModel): text: Annotated[str, Signed()]
        @service
        class Shop:
            def take(self, one: T) -> None: ...
    """)
    text = published(module["Shop"])
    assert ("4711" in text, "sesame" in text) == (True, False)


@pytest.mark.parametrize("name", ["dataclass", "model"])
def test_a_plain_default_beside_a_hidden_one_is_compared(name: str) -> None:
    changed = CLASSES[name].replace("4711", "<<1 ~ 2>>")
    method = "def take(self, one: T = T()) -> None: ..."
    findings = findings_of(f"KEY = ''\n{changed}\n@service\nclass Shop:\n    {method}")
    assert ("breaks", "one") in [(each.verdict.value, each.field) for each in findings]


def test_values_in_an_older_description_are_neither_compared_nor_printed() -> None:
    def saved(size: str) -> Service:
        text = json.dumps(write_interface([today])).replace(HIDDEN, "sesame").replace("4711", size)
        return read_interface(json.loads(text))[0]

    today = interface_of(versions_of("model")[0])
    assert compare([saved("4711")], [today]) == compare([today], [saved("4711")]) == []
    report = repr(compare([saved("1")], [today]))
    assert ("4711" in report, "sesame" in report) == (True, False)


def test_a_renamed_class_may_hide_a_default() -> None:
    assert not findings_of("""
        @dataclass
        class <<A ~ B>>: key: str = field(default='sesame', repr=<<True ~ False>>)
        @service
        class Shop:
            def take(self, one: <<A ~ B>>) -> None: ...
    """)
