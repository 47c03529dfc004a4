"""A server's JSON record: encoding and decoding."""

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.net.addresses import Endpoint
from libevrpc.registry import record
from libevrpc.registry.announcement import Announcement
from libevrpc.registry.record import (
    decode_list,
    decode_record,
    encode_list,
    encode_record,
    endpoint_of,
)
from libevrpc.registry.session import RegistryError

FULL = Announcement("10.0.0.7:9998", ("echo.EchoService", "x.Ärger"), 2.5, ("red",), 8)


def test_a_record_is_these_bytes() -> None:
    assert (
        encode_record(FULL)
        == (
            '{"v":1,"address":"10.0.0.7:9998","services":["echo.EchoService","x.Ärger"],'
            '"weight":2.5,"tags":["red"],"limit":8}'
        ).encode()
    )


def test_a_record_is_read_as_it_was_written() -> None:
    assert decode_record(encode_record(FULL)) == FULL
    assert endpoint_of(FULL) == Endpoint("10.0.0.7", 9998, weight=2.5, tags=("red",), limit=8)


def test_missing_keys_have_defaults_and_unknown_keys_are_ignored() -> None:
    assert decode_record(b'{"address":"A:1","color":"red","weight":2}') == Announcement(
        "a:1", (), 2.0
    )


@pytest.mark.parametrize(
    ("encoded", "error"),
    [
        (b"", "not JSON: Expecting value"),
        (b"\xff", "not JSON"),
        (b'{"address":"a:1"', "not JSON"),
        (b"[" * 100_000, "not JSON: nested too deeply"),
        (b"[]", "not a JSON object"),
        (b"{}", "record: .*address"),
        (b'{"v":2,"address":"a:1"}', "version 2; this libevrpc reads 1"),
        (b'{"address":7}', "record: .*address"),
        (b'{"address":"a"}', "record: address 'a' has no port"),
        (b'{"address":"a:1","weight":"1"}', "record: .*weight"),
        (b'{"address":"a:1","weight":true}', "record: .*weight"),
        (b'{"address":"a:1","weight":-1}', "weight -1.0 is not in 0"),
        (b'{"address":"a:1","weight":NaN}', "weight nan is not in 0"),
        (b'{"address":"a:1","weight":1' + b"0" * 400 + b"}", "record: .*weight"),
        (b'{"address":"a:1","tags":"red"}', "record: .*tags"),
        (b'{"address":"a:1","services":[1]}', "record: .*services"),
        (b'{"address":"a:1","limit":1.5}', "record: .*limit"),
        (b'{"address":"a:1","limit":-1}', "record: .*limit"),
        (b'{"address":"a:1","limit":true}', "record: .*limit"),
        (b" " * (300 << 10), "307200 bytes, at most 262144"),
    ],
)
def test_an_invalid_record_is_reported_in_one_line(encoded: bytes, error: str) -> None:
    with pytest.raises(RegistryError, match=error) as caught:
        decode_record(encoded)
    assert "\n" not in str(caught.value)


def test_an_unknown_key_may_have_any_name_and_value() -> None:
    encoded = b'{"address":"a:1","\\ud800":NaN}'
    assert decode_record(b"\xef\xbb\xbf" + encoded).address == "a:1"
    assert decode_list(b'{"\\ud800":1,"servers":[%s]}' % encoded) == (Endpoint("a", 1),)


def test_half_a_surrogate_pair_is_refused() -> None:
    """JSON allows it, but it cannot be encoded for a key or a log."""
    for key in ("services", "tags"):
        with pytest.raises(RegistryError, match=f'"{key}" contains half a surrogate pair'):
            decode_record(b'{"address":"h:1","%s":["\\ud800"]}' % key.encode())
    for key in (b"services", b"weight", b"tags", b"limit"):
        with pytest.raises(RegistryError):
            decode_record(b'{"address":"h:1","%s":"\\ud800"}' % key)
    with pytest.raises(RegistryError):
        decode_record(b'{"address":"h\\ud800:1"}')


def test_a_record_that_is_too_long_is_not_written() -> None:
    services = tuple(f"pkg.Service{number:0100}" for number in range(3000))
    with pytest.raises(RegistryError, match="record of a:1: .* bytes, at most 262144"):
        encode_record(Announcement("a:1", services))


def test_a_list_is_read_as_it_was_written() -> None:
    servers = (
        Endpoint("a", 1, weight=2.0, tags=("red", "blue"), limit=3),
        Endpoint("", 0, "/run/b"),
        Endpoint("c", 1, transport="http"),
    )
    assert decode_list(encode_list(servers)) == servers


@pytest.mark.parametrize(
    ("encoded", "error"),
    [
        (b"{}", "record: .*servers"),
        (b'{"servers":[7]}', "Expected `object`"),
        (b'{"servers":[{"address":"a:1","transport":"x"}]}', '"transport" is not one of tcp,'),
        (b'{"servers":[{"address":"a:1","transport":[]}]}', "Expected `str`.*transport"),
    ],
)
def test_an_invalid_list_is_reported_in_one_line(encoded: bytes, error: str) -> None:
    with pytest.raises(RegistryError, match=error):
        decode_list(encoded)


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner),
    max_leaves=6,
)


KEYS = ("v", "address", "services", "weight", "tags", "limit", "servers")
json_records = st.fixed_dictionaries({}, optional=dict.fromkeys(KEYS, json_values))


@pytest.mark.slow
@given(st.binary(max_size=60) | json_records.map(lambda found: json.dumps(found).encode()))
def test_any_bytes_are_a_record_or_a_registry_error(encoded: bytes) -> None:
    for decode in (decode_record, decode_list):
        with contextlib.suppress(RegistryError):
            decode(encoded)


def test_the_longest_record_fits_into_an_http_registry() -> None:
    assert record.RECORD_BYTES_MAX < 1 << 20  # ZooKeeper's nodes and etcd's requests hold 1 MiB
