"""The types that arguments may have as values of settings, and the origins of equal settings."""

import pytest

from libevrpc import ConfigError
from libevrpc.config.loading import adjusted
from libevrpc.settings import ClientSettings, load_settings


def test_a_duration_may_be_an_integer_but_not_a_boolean() -> None:
    assert load_settings(ClientSettings, arguments={"timeout_s": 2}).timeout_s == 2.0
    with pytest.raises(ConfigError, match="timeout_s"):
        load_settings(ClientSettings, arguments={"timeout_s": True})


def test_equal_settings_keep_their_own_origins(tmp_path):
    files = [tmp_path / name for name in ("one.ini", "two.ini")]
    for path in files:
        path.write_text("[client]\ntimeout_s = 5\n")
    loaded = [load_settings(ClientSettings, config=path) for path in files]
    loaded += [load_settings(ClientSettings, arguments=given) for given in ({"timeout_s": 5}, {})]
    assert len(set(loaded)) == 1
    assert load_settings(ClientSettings) is loaded[-1]
    places = [{"timeout_s": f"{path} [client]"} for path in files] + [{}, {}]
    for made in (loaded, [adjusted(each, {"tls": "required"}) for each in loaded]):
        assert [each.places() for each in made] == places
        assert ["timeout_s" in each._given_names_() for each in made] == [True, True, True, False]
