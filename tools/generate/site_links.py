"""Hooks of MkDocs: make the links that were written for the repository work on the site.

The pages at the top of the repository, beside the folder `docs`, are added to the manual.
On the site they lie inside it, so links in both directions lose one step.
In the API reference, the path of a page in a docstring becomes a link to that page.
"""

from __future__ import annotations

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.nav import Navigation
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
TOP_PAGES = ("ARCHITECTURE.md", "CHANGELOG.md")
LAST_STEP_UP = re.compile(rf"\.\./(?={'|'.join(map(re.escape, TOP_PAGES))})")


def on_files(files: Files, config: MkDocsConfig) -> None:
    for name in TOP_PAGES:
        text = (ROOT / name).read_text(encoding="utf-8").replace("](docs/", "](")
        files.append(File.generated(config, name, content=text))


def on_page_markdown(markdown: str, **_: object) -> str:
    return LAST_STEP_UP.sub("", markdown)


def on_page_context(_context: object, page: Page, nav: Navigation, **_: object) -> None:
    """Link the paths in docstrings. At this stage, the titles of all pages are known."""
    if page.content and page.file.src_uri.startswith("reference/api/"):
        for target in nav.pages:
            link = f'<a href="{target.file.url_relative_to(page.file)}">{target.title}</a>'
            page.content = page.content.replace(f"docs/{target.file.src_uri}", link)
