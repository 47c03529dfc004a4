"""Which releases `make test-old` installs."""

from __future__ import annotations

import pytest

from tools.checks import oldest_releases

SETUP = """
[options]
install_requires =
    first>=5.29,<8
    # a reason
    second>=25; python_version < "3.13"
    second>=26.2; python_version >= "3.13"
    any

[options.extras_require]
bench =
    large>=1
dev =
    third[more]>=1.0.5
"""


@pytest.mark.slow
@pytest.mark.parametrize(("python", "second"), [("3.11", "25"), ("3.13", "26.2")])
def test_the_lowest_allowed_release_of_each_requirement(python: str, second: str) -> None:
    found = [*oldest_releases.oldest(SETUP, python)]
    assert found == ["first==5.29", f"second=={second}", "third==1.0.5"]
