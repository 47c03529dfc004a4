"""The xDS protocol on one stream: versions, nonces, rejections and names that do not exist."""

import random

import pytest

from center.xds import subscription
from center.xds.resources import ASSIGNMENT, CLUSTER, LISTENER, cluster, listener
from center.xds.subscription import NAME_CHARS_MAX, NAMES_MAX, NoRoomError, Subscription
from libevrpc.errors import RpcError, StatusCode
from libevrpc.gen.xds_pb2 import DiscoveryRequest, DiscoveryResponse


class Pair:
    """A subscription and its source, whose `lists` a test changes."""

    def __init__(self, **lists):
        self.lists, self.version = lists, "v1"
        self.subscription = Subscription()
        self.last = {}

    def offers(self, service):
        return service in self.lists

    def assignment(self, service):
        return self.lists.get(service)

    def ask(self, kind, names, **fields):
        """Send a request with the last nonce, and return what `due` does."""
        fields.setdefault("response_nonce", self.last[kind].nonce if kind in self.last else "")
        self.subscription.take(DiscoveryRequest(type_url=kind, resource_names=names, **fields))
        return self.due()

    def due(self):
        """Return the resources of the next response; None without one."""
        if (data := self.subscription.next_response(self)) is None:
            return None
        response = DiscoveryResponse.FromString(data)
        assert {each.type_url for each in response.resources} == {response.type_url}
        assert response.version_info == self.version
        before = self.last.get(response.type_url, DiscoveryResponse())
        assert response.nonce not in ("", before.nonce)
        self.last[response.type_url] = response
        return [each.value for each in response.resources]


def test_each_resource_is_sent_once_and_an_acknowledgement_gets_no_response():
    pair = Pair(a=b"a1")
    for kind, wanted in (LISTENER, listener("a")), (CLUSTER, cluster("a")), (ASSIGNMENT, b"a1"):
        assert pair.ask(kind, ["a", "a"]) == [wanted]
        assert pair.ask(kind, ["a"], version_info="v1") is None
    assert pair.subscription.names() == {"a"}


@pytest.mark.parametrize(("kind", "wanted"), [(LISTENER, listener("a")), (ASSIGNMENT, b"a1")])
def test_a_response_without_room_stays_due(kind, wanted):
    pair = Pair(a=b"a1")
    pair.subscription.take(DiscoveryRequest(type_url=kind, resource_names=["a"]))
    with pytest.raises(NoRoomError) as raised:
        pair.subscription.next_response(pair, len(wanted) - 1)
    assert raised.value.size == len(wanted)
    response = DiscoveryResponse.FromString(pair.subscription.next_response(pair, len(wanted)))
    assert [each.value for each in response.resources] == [wanted]


def test_only_a_changed_assignment_of_its_own_is_sent():
    pair = Pair(a=b"a1", b=b"b1", c=b"c1")
    assert pair.ask(ASSIGNMENT, "ab") == [b"a1", b"b1"]
    pair.lists["c"], pair.version = b"c2", "v2"
    assert pair.ask(ASSIGNMENT, "ab") is None
    pair.lists["b"] = b"b2"
    assert pair.due() == [b"b2"]


def test_a_client_that_does_not_answer_gets_nothing_and_then_only_the_newest():
    pair = Pair(a=b"a1")
    pair.ask(ASSIGNMENT, "a")
    for pair.lists["a"] in (b"a2", b"a3"):
        assert pair.due() is None
    assert pair.ask(ASSIGNMENT, "a") == [b"a3"]


def test_a_rejected_resource_is_not_sent_again_until_it_changes():
    pair = Pair(a=b"a1")
    pair.ask(ASSIGNMENT, "a")
    assert pair.ask(ASSIGNMENT, "a", error_detail={"message": "no"}) is None
    pair.lists["a"] = b"a2"
    assert pair.due() == [b"a2"]


def test_a_stale_nonce_gets_no_response_but_its_names_count():
    pair = Pair(a=b"a1", b=b"b1")
    pair.ask(ASSIGNMENT, "ab")
    assert pair.ask(ASSIGNMENT, "b", response_nonce="") is None
    assert pair.ask(ASSIGNMENT, "ab", response_nonce="") is None
    assert pair.ask(ASSIGNMENT, "ab") == [b"a1"]


@pytest.mark.parametrize("kind", [LISTENER, CLUSTER, ASSIGNMENT])
def test_a_service_that_does_not_exist_is_sent_when_it_comes(kind):
    pair = Pair()
    assert pair.ask(kind, "a", response_nonce="of an earlier stream") is None
    pair.lists["a"] = b"a1"
    assert len(pair.due()) == 1


@pytest.mark.parametrize(("kind", "make"), [(LISTENER, listener), (CLUSTER, cluster)])
def test_no_listener_or_cluster_that_the_client_may_have_is_left_out(kind, make):
    pair = Pair(a=b"a1", b=b"b1")
    assert pair.ask(kind, "az") == [make("a")]
    del pair.lists["a"]
    assert pair.ask(kind, "abz") == [make("a"), make("b")]
    resumed = Pair(b=b"b1")
    assert resumed.ask(kind, "ab", version_info="v0") == [make("a"), make("b")]
    assert resumed.ask(kind, "abz") is None


def test_no_names_and_other_types_get_nothing():
    pair = Pair(a=b"a1")
    assert pair.ask(LISTENER, []) is None
    assert pair.ask("type.googleapis.com/envoy.config.route.v3.RouteConfiguration", "a") is None
    assert pair.subscription.names() == set()


def test_long_lists_take_turns(monkeypatch):
    monkeypatch.setattr(subscription, "RESPONSE_BYTES", 4)
    pair = Pair(a=b"a1", b=b"b1", c=b"c1")
    assert pair.ask(ASSIGNMENT, "abc") == [b"a1", b"b1"]
    pair.lists |= {"a": b"a2", "b": b"b2"}
    assert pair.ask(ASSIGNMENT, "abc") == [b"c1", b"a2"]
    assert pair.ask(ASSIGNMENT, "abc") == [b"b2"]


@pytest.mark.parametrize(
    ("kind", "names", "code", "text"),
    [
        ("", ["a"], StatusCode.INVALID_ARGUMENT, "type_url"),
        (CLUSTER, ["a"] * (NAMES_MAX + 1), StatusCode.RESOURCE_EXHAUSTED, "1000 names"),
        (CLUSTER, ["a" * (NAME_CHARS_MAX + 1)], StatusCode.INVALID_ARGUMENT, "256 characters"),
        (CLUSTER, ["\U0001f600"], StatusCode.INVALID_ARGUMENT, "ASCII"),
    ],
)
def test_a_request_past_a_limit_is_refused(kind, names, code, text):
    with pytest.raises(RpcError, match=text) as caught:
        Pair().ask(kind, names)
    assert caught.value.code is code


@pytest.mark.parametrize("seed", range(40))
def test_a_client_whose_messages_cross_the_center_s_ends_with_the_newest_lists(seed):
    rng, pair = random.Random(seed), Pair()
    names, held, nonce, requests, responses = set(), {}, "", [], []

    def request():
        fields = {"resource_names": sorted(names), "response_nonce": nonce}
        requests.append(DiscoveryRequest(type_url=ASSIGNMENT, **fields))

    for step in range(10_000):
        name, action = rng.choice("abc"), rng.randrange(6) if step < 200 else rng.randrange(2)
        if action == 0 and requests:
            pair.subscription.take(requests.pop(0))
        elif action == 1 and responses:
            response = DiscoveryResponse.FromString(responses.pop(0))
            got = {each.value[:1].decode(): each.value for each in response.resources}
            held, nonce = {k: v for k, v in (held | got).items() if k in names}, response.nonce
            request()
        elif action == 2:
            names ^= {name}
            held.pop(name, None)
            request()
        elif action == 3:
            pair.lists[name] = f"{name}{step}".encode()
        responses += filter(None, [pair.subscription.next_response(pair)])
        assert len(responses) <= 1
        if step >= 200 and not (requests or responses):
            break
    assert held == {name: pair.lists[name] for name in names}
    assert not requests
