"""The headers that `Cors` adds to a reply."""

from types import SimpleNamespace

import pytest

from libevrpc.protocols.http.cors import Cors

ADMITTED = "https://a.example.com"


@pytest.mark.parametrize("headers", [{"origin": ADMITTED}, {"origin": "https://example.com"}, {}])
def test_every_reply_varies_by_origin(headers):
    """Otherwise a cache could give an admitted page the reply that it keeps for another."""
    sent = dict(Cors([ADMITTED]).with_headers(SimpleNamespace(headers=headers), ()))
    assert sent["Vary"] == "Origin"
    assert ("Access-Control-Allow-Origin" in sent) == (ADMITTED in headers.values())
