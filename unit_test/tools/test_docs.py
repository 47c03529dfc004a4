"""The checks of the pages find what is wrong in them."""

import tomllib

import pytest

from tools.checks import docs as check_docs
from tools.generate import settings as gen_config

pytestmark = [pytest.mark.untraced, pytest.mark.slow]

PAGE = check_docs.ROOT / "docs/howto/calls.md"


def faults(text: str) -> list[str]:
    page = check_docs.Text(PAGE, 7, text)
    found = [*check_docs.wrong_names(page), *check_docs.wrong_in_page(page)]
    return [each.removeprefix("docs/howto/calls.md:") for each in found]


@pytest.mark.parametrize(
    "text",
    [
        "[futures](#futures), [up](deploy.md#memory), [other](https://example.org/x#y)",
        "`tools/checks/docs.py`, README.md, `unit_test/support/`, /var/lib/libevrpc/center-1",
        "`drain_s = 2`, `drain_s`, LIBEVRPC_SERVER_THREADS, LIBEVRPC_SERVER_..., --log-level",
        "`make check`, which makes sure",
        "```ini\n[server]\nthreads = 2\n```",
    ],
)
def test_what_exists_passes(text: str) -> None:
    assert faults(text) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("\n[x](nowhere.md)", "8: broken link nowhere.md"),
        ("[x](errors.md#no-such-part)", "7: no heading for the link errors.md#no-such-part"),
        ("see `libevrpc/server/nowhere.py`.", "7: no file libevrpc/server/nowhere.py"),
        ("`role.py`, `nowhere.py`", "7: no file nowhere.py"),
        ("see docs/nowhere.md", "7: no file docs/nowhere.md"),
        ("LIBEVRPC_CLIENT_THREADS", "7: no setting LIBEVRPC_CLIENT_THREADS"),
        ("`drain_ms = 2`", "7: no setting drain_ms"),
        ("`drain_millis`", "7: nothing in the source is called drain_millis"),
        ("\n```ini\n[server]\nthreds = 2\n```", "10: no setting threds"),
        ("libevrpc list --jsonn", "7: no program of ours has --jsonn"),
        (
            "`libevrpc_server_tea_total`",
            "7: nothing in the source is called libevrpc_server_tea_total",
        ),
        ("`libevrpc_drain_s`", "7: nothing in the source is called libevrpc_drain_s"),
        ("`make tea`", "7: no target `make tea`"),
    ],
)
def test_what_does_not_exist_is_named(text: str, fault: str) -> None:
    assert fault in faults(text)


def test_a_metric_without_a_row_is_named() -> None:
    page = (check_docs.ROOT / check_docs.METRICS_PAGE).read_text()
    without = page.replace("| `libevrpc_server_calls_moved_total` |", "")
    assert [*check_docs.missing_rows(without)] == [
        "docs/reference/metrics.md: add a row for the metric libevrpc_server_calls_moved_total"
    ]


def test_generated_files_are_up_to_date_and_follow_the_settings(monkeypatch) -> None:
    assert all(path.read_text() == text for path, text in gen_config.wanted_files())
    monkeypatch.setattr(gen_config, "value_text", lambda name, value: "another default")
    assert all(
        path.read_text() != text for path, text in gen_config.wanted_files() if path.suffix != ".py"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("instead", "named"),
    [("", "workers"), ('"workers", "workers",', "workers"), ('"workers", "wokers",', "wokers")],
)
def test_each_setting_needs_exactly_one_topic(instead, named, monkeypatch) -> None:
    topics = gen_config.TOPICS.read_text().replace('"workers",', instead)
    monkeypatch.setattr(gen_config, "TOPIC_TABLES", tomllib.loads(topics))
    with pytest.raises(SystemExit, match=f"check {named}$"):
        gen_config.topics_of("server")
