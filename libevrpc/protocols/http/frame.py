"""What all built-in pages share in a browser: the menu, the style and the security policy."""

from base64 import b64encode
from collections.abc import Sequence
from functools import cache
from hashlib import sha256
from html import escape
from pathlib import Path
from typing import Final, NamedTuple

from libevrpc.protocols.http.messages import HttpReply

PAGE_HEADERS: Final = ("Cache-Control", "no-store"), ("X-Content-Type-Options", "nosniff")


class Frame(NamedTuple):
    """Surrounds the pages of one kind.

    Attributes:
        styles, script: files that are sent within the page, and are all that its policy allows.
        controls: HTML that stands beside the menu.
        may_be_embedded: other pages may show it in a frame of theirs.
    """

    styles: tuple[Path, ...]
    script: Path
    controls: str = ""
    may_be_embedded: bool = False

    def reply(self, title: str, current: str, menu: Sequence[str], body: str) -> HttpReply:
        """Return a page with the HTML `body`. Its links are relative, for a proxy's prefix."""
        style, style_hash = _read(*self.styles)
        script, script_hash = _read(self.script)
        links = "".join(
            f'<a href="{each}"{" aria-current=page" * (each == current)}>{each}</a>'
            for each in menu
        )
        page = (
            '<!doctype html><html lang="en"><meta name="viewport" content="width=device-width">'
            f'<title>{escape(title)}</title><link rel="icon" href="data:,"><style>{style}</style>'
            f"<header><b>libevrpc</b><nav>{links}</nav>{self.controls}</header>"
            f"{body}<script>{script}</script></html>"
        )
        policy = (
            f"default-src 'none'; style-src {style_hash}; script-src {script_hash}; img-src data:;"
            " connect-src 'self'; form-action 'self'; base-uri 'none'"
        )
        if not self.may_be_embedded:
            policy += "; frame-ancestors 'none'"
        kind = ("Content-Type", "text/html; charset=utf-8"), ("Content-Security-Policy", policy)
        return HttpReply(200, page.encode(errors="replace"), (*kind, *PAGE_HEADERS))


@cache
def _read(*files: Path) -> tuple[str, str]:
    """Return the text of these files, and its hash for a policy (CSP Level 3, 2.3.1)."""
    text = "".join(each.read_text("utf-8") for each in files)
    return text, f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'"
