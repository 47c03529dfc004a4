"""Circles of imports are found, also if they exist only for type checkers."""

from pathlib import Path

import pytest

from tools.checks.circles import find_circle


@pytest.mark.parametrize(
    ("source", "circle"),
    [
        ("import shop.cart", {"shop.cart", "shop.price"}),
        ("def later():\n    import shop", {"shop", "shop.cart", "shop.price"}),
        ("if TYPE_CHECKING:\n    import shop.cart", {"shop.cart", "shop.price"}),
        ("", set()),
    ],
)
def test_circles(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, circle: set[str]
) -> None:
    package = tmp_path / "shop"
    package.mkdir()
    (package / "__init__.py").write_text("import shop.cart")
    (package / "cart.py").write_text("import shop.price")
    (package / "price.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    assert set(find_circle("shop")) == circle
