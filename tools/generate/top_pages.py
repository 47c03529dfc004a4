"""A hook of MkDocs: add the pages at the top of the repository to the manual.

Links are written for readers of the repository, where these pages lie beside the folder `docs`.
On the site they lie inside it, so links in both directions lose one step.
"""

from __future__ import annotations

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[2]
TOP_PAGES = ("ARCHITECTURE.md", "CHANGELOG.md")
LAST_STEP_UP = re.compile(rf"\.\./(?={'|'.join(map(re.escape, TOP_PAGES))})")


def on_files(files: Files, config: MkDocsConfig) -> None:
    for name in TOP_PAGES:
        text = (ROOT / name).read_text(encoding="utf-8").replace("](docs/", "](")
        files.append(File.generated(config, name, content=text))


def on_page_markdown(markdown: str, **_: object) -> str:
    return LAST_STEP_UP.sub("", markdown)
