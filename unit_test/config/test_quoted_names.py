"""Quotes never become parts of the names in `allow`, `register` and `admins`."""

import pytest

from libevrpc.config.credentials import read_tokens, write_secret
from libevrpc.config.kinds import KINDS
from libevrpc.config.loading import load_settings
from libevrpc.errors import ConfigError

QUOTES = ['""', "''", "\u201c\u201d", "\u2018\u2019", "\u201e\u201c", "\u00ab\u00bb"]


@pytest.fixture(params=["file", "variable", "argument"])
def load(request, tmp_path):
    def load(name, text):
        section = "center" if name == "register" else "server"
        (tmp_path / "ini").write_text(f"[{section}]\n{name} = {text}\n", "utf-8")
        given = {
            "file": {"config": tmp_path / "ini"},
            "variable": {"environ": {f"LIBEVRPC_{section}_{name}".upper(): text}},
            "argument": {"arguments": {name: text}},
        }
        return getattr(load_settings(KINDS[section], **given[request.param]), name)

    return load


@pytest.mark.slow
@pytest.mark.parametrize("quotes", QUOTES)
@pytest.mark.parametrize(
    ("name", "form"),
    [
        ("allow", "Stock={}billing ops{}"),
        ("allow", "Stock=billing {}ops{}, *=admin"),
        ("allow", "Stock={}billing, ops{}"),
        ("allow", "{}Stock{}=ops, *=*"),
        ("register", "Stock = {}stock{}"),
        ("admins", "billing {}ops{}"),
    ],
)
def test_quoted_names_are_refused(load, name, form, quotes):
    with pytest.raises(ConfigError, match=f"{name}.*(without quotes|must be straight)"):
        load(name, form.format(*quotes))


@pytest.mark.parametrize("rule", ["Stock=o'brien", 'Stock=""'])
def test_an_apostrophe_or_a_rule_for_nobody_is_accepted(load, rule):
    assert load("allow", rule) == (rule,)


@pytest.mark.parametrize("text", ['"A=a b, B=c"', "'A=a b', \"B=c\""])
def test_quotes_may_surround_whole_rules(text):
    settings = load_settings(KINDS["server"], environ={"LIBEVRPC_SERVER_ALLOW": text})
    assert settings.allow == ("A=a b", "B=c")


def test_the_quoted_name_of_a_token_causes_a_warning(tmp_path, caplog):
    write_secret(tmp_path / "token", 'name: "ops"', "x" * 20)
    read_tokens(str(tmp_path / "token"))
    assert "token:1: this name has quotes" in caplog.text
