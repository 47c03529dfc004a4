"""Hooks of MkDocs: make the links that were written for the repository work on the site.

Some pages of the site lie outside the folder `docs`, at the top or beside the code that they
describe. On the site they lie inside it, so links in both directions lose one step.
In the API reference, the path of a page in a docstring becomes a link to that page.
"""

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.nav import Navigation
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
OUTSIDE = (
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "center/README.md",
    "libevrpc/protocols/README.md",
    "libevrpc/protocols/prpc/README.md",
    "tools/bench/README.md",
    "tools/measure/README.md",
)
RELATIVE_LINK = re.compile(r"(?<=\]\()[\w./-]+\.(?:md|png|svg)(?=[)#])")


def on_files(files: Files, config: MkDocsConfig) -> None:
    for name in OUTSIDE:
        text = (ROOT / name).read_text(encoding="utf-8")
        files.append(File.generated(config, name, content=text))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Find each link's file in the repository, and link to where that file lies on the site."""
    on_site = page.file.src_uri
    in_repository = on_site if on_site in OUTSIDE else f"docs/{on_site}"

    def moved(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(in_repository), link[0]))
        return posixpath.relpath(target.removeprefix("docs/"), posixpath.dirname(on_site) or ".")

    return RELATIVE_LINK.sub(moved, markdown)


def on_page_context(_context: object, page: Page, nav: Navigation, **_: object) -> None:
    """Link the paths in docstrings. At this stage, the titles of all pages are known."""
    if page.content and page.file.src_uri.startswith("reference/api/"):
        for target in nav.pages:
            link = f'<a href="{target.file.url_relative_to(page.file)}">{target.title}</a>'
            page.content = page.content.replace(f"docs/{target.file.src_uri}", link)
