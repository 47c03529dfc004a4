"""The check of the API reference names what is missing or stale, and then fails."""

import sys
from pathlib import Path

import pytest

from tools.checks import api

pytestmark = pytest.mark.slow

EXPORT = "from kiosk.stock import Item\n__all__ = ['Item']"
ITEM = "class Item:\n    'Holds an item.'"
ENTRY = "::: kiosk.Item\n"
UNDOCUMENTED = "kiosk.Item: no docstring"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "page", "fault"),
    [
        (ITEM, ENTRY, ""),
        ("Item = 1\n'An item.'", ENTRY, ""),
        ("Item: int = 1\n'An item.'", ENTRY, ""),
        ("class Ware:\n    'Holds an item.'\nItem = Ware", ENTRY, ""),
        (ITEM, "", "kiosk.Item: no entry"),
        (ITEM, f"<!--\n{ENTRY}-->", "kiosk.Item: no entry"),
        (f"{ITEM}\n__all__ = ['Item']", ENTRY, "kiosk.stock: exports names"),
        (ITEM, "::: kiosk.stock.Item", "kiosk.Item: no entry"),
        (ITEM, ENTRY + "::: kiosk.Gone", "page.md: the entry kiosk.Gone names nothing"),
        (ITEM, ENTRY + "::: no_kiosk.Item", "page.md: the entry no_kiosk.Item names nothing"),
        ("def Item(): pass", ENTRY, UNDOCUMENTED),
        ("Item = 1", ENTRY, UNDOCUMENTED),
        ("import dataclasses\n@dataclasses.dataclass\nclass Item: pass", ENTRY, UNDOCUMENTED),
    ],
)
def test_faults_are_named_and_fail_the_check(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    source: str,
    page: str,
    fault: str,
) -> None:
    package = tmp_path / "kiosk"
    package.mkdir()
    (package / "__init__.py").write_text(EXPORT)
    (package / "stock.py").write_text(source)
    (tmp_path / "page.md").write_text(page)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(api, "MODULES", {"kiosk": ()})
    monkeypatch.setattr(api, "PAGES", tmp_path)
    try:
        status = api.main()
    finally:
        del sys.modules["kiosk"], sys.modules["kiosk.stock"]
    printed = capsys.readouterr().out
    assert printed.startswith(fault)
    assert status == len(printed.splitlines()) == (1 if fault else 0)
