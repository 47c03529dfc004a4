"""Print the oldest release that setup.cfg allows of each requirement, as constraints for pip.

python tools/checks/oldest_releases.py [3.11]     for that version of Python, else for this one
"""

from __future__ import annotations

import configparser
import sys
from collections.abc import Iterator
from pathlib import Path

from packaging.requirements import Requirement

SETUP = Path(__file__).resolve().parents[2] / "setup.cfg"
APART = "bench"
"""The extra that has an environment of its own."""


def oldest(setup: str, python: str) -> Iterator[str]:
    """Yield `name==release` for each requirement of a setup.cfg that names an oldest release."""
    parsed = configparser.ConfigParser()
    parsed.read_string(setup)
    extras = parsed["options.extras_require"]
    texts = [parsed["options"]["install_requires"]]
    texts += [text for name, text in extras.items() if name != APART]
    for line in filter(None, "\n".join(texts).splitlines()):
        wanted = Requirement(line)
        if wanted.marker is None or wanted.marker.evaluate({"python_version": python}):
            for each in wanted.specifier:
                if each.operator == ">=":
                    yield f"{wanted.name}=={each.version}"


def main() -> None:
    python = sys.argv[1] if len(sys.argv) > 1 else "{}.{}".format(*sys.version_info)
    print(*oldest(SETUP.read_text(), python), sep="\n")


if __name__ == "__main__":
    main()
