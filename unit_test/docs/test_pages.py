"""The programs of every page run, and its commands print what the page shows."""

import contextlib
import re
import shutil

import pytest

from unit_test.support.manual import ROOT, TUTORIAL, Reader, blocks_of
from unit_test.support.services import require

pytestmark = [pytest.mark.live, pytest.mark.spread]

PAGES = {
    str(path.relative_to(ROOT)): path.read_text()
    for pattern in ("*.md", "docs/**/*.md", "center/*.md", "samples/*/*.md", "tools/*/*.md")
    for path in sorted(ROOT.glob(pattern))
}
RUN = {"python", "console"}
NOT_RUN = {"diff", "dockerfile", "haproxy", "ini", "json", "nginx", "proto", "sh", "text", "yaml"}
OTHER_PROGRAMS = re.compile(r"^\$ (?:until )?(curl|openssl|prometheus) ", re.MULTILINE)


def code_of(text, *languages):
    return "".join(block.text for block in blocks_of(text) if block.language in languages)


@pytest.fixture
def reader(tmp_path):
    with contextlib.closing(Reader(tmp_path)) as made:
        yield made


def follow(reader, page):
    """Follow a page up to the first block that needs a missing program, and skip the rest."""
    text = PAGES[page]
    for found in OTHER_PROGRAMS.finditer(text):
        if not shutil.which(found[1]):
            reader.follow(text[: found.start()])
            require(found[1])
    reader.follow(text)


@pytest.mark.parametrize(
    "page",
    [
        page if page == "README.md" else pytest.param(page, marks=pytest.mark.slow)
        for page in PAGES
        if page not in TUTORIAL and code_of(PAGES[page], *RUN)
    ],
)
def test_a_page_works_as_it_stands(page, reader):
    follow(reader, page)


@pytest.mark.slow
def test_the_tutorial_works_and_its_programs_pass_strict_mypy(reader, mypy):
    for page in TUTORIAL:
        follow(reader, page)
    done = mypy(reader.folder, ".")
    assert done.returncode == 0, done.stdout + done.stderr


def test_no_program_of_a_page_escapes_these_tests():
    for page, text in PAGES.items():
        blocks = blocks_of(text)
        fences = re.findall(r"^[ >]*(?:```|~~~)", text, re.M)
        assert len(fences) == 2 * len(blocks), f"{page} has a block that the tests cannot read"
        for block in blocks:
            assert block.language in RUN | NOT_RUN, f"{page}: unknown language {block.language!r}"
            assert block.language in RUN or not block.text.startswith("$ "), f"{page}: use console"
            if block.language == "python" and block.file_name:
                name = block.file_name.removesuffix(".py")
                started = re.search(rf"\b{name}(?:\.py|:\w)", code_of(text, "console"))
                imported = re.search(rf"^(?:from|import) {name}\b", code_of(text, "python"), re.M)
                migrated = name.startswith("migrations/") and "$ alembic upgrade" in text
                assert started or imported or migrated, f"{page} never runs {block.file_name}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("block", "complaint"),
    [
        ("console\n$ echo one\ntwo", "instead of 'two"),
        ("console\n$ printf 'one\\ntwo'\no...", "instead of 'o"),
        ("console\n$ false", "status 1"),
        ("python\n1 / 0", "ZeroDivisionError"),
        ("python\ntry: pass\nexcept OSError as error: assert error.errno", "nothing was raised"),
    ],
)
def test_a_wrong_page_fails(block, complaint, reader):
    with pytest.raises(AssertionError, match=complaint):
        reader.follow(f"```{block}\n```\n")
