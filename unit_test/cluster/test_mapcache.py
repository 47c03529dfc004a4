"""When a client asks its centers, and which map it takes."""

import random

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libevrpc.cluster.centers import Failed, Note, NotReady, PersistRecord
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.cluster.mapcache import (
    Answer,
    CacheAction,
    DialServers,
    MapAdopted,
    MapAnswer,
    MapCache,
    Pull,
    PullPolicy,
    may_replace,
    pull_answer,
)
from libevrpc.gen.center_pb2 import PullResponse

CENTERS = ["c1:1", "c2:1", "c3:1"]
NO_POLL = PullPolicy(long_poll=False)
GONE = Failed("refused")


def published(epoch: int, version: int, cluster: str = "us", servers: int = 1) -> ClusterMap:
    entries = tuple(ServerEntry(f"10.0.0.{n}:1") for n in range(servers))
    return ClusterMap(cluster, epoch, version, entries)


def cache_of(policy: PullPolicy = NO_POLL, record: bytes | None = None, seed: int = 1) -> MapCache:
    return MapCache(CENTERS, random.Random(seed), policy, record)


def pulls(actions: list[CacheAction]) -> list[Pull]:
    return [action for action in actions if isinstance(action, Pull)]


def records(actions: list[CacheAction]) -> list[bytes]:
    return [action.record for action in actions if isinstance(action, PersistRecord)]


def adopted(actions: list[CacheAction]) -> list[tuple[int, int]]:
    return [action.map.stamp for action in actions if isinstance(action, MapAdopted)]


def ask(cache: MapCache, now_s: float) -> Pull:
    """Advance to the next request."""
    (pull,) = pulls(cache.tick(now_s))
    return pull


def answer_all(cache: MapCache, answers: list[Answer]) -> list[CacheAction]:
    """Advance the time and answer one request after the other."""
    actions: list[CacheAction] = []
    queue = pulls(cache.start(0.0))
    now_s = 0.0
    for answer in answers:
        while not queue:
            now_s = cache.next_deadline_s()
            queue = pulls(cache.tick(now_s))
        new = cache.answered(queue.pop(0).number, answer, now_s)
        queue += pulls(new)
        actions += new
    return actions


def test_first_map_is_taken_stored_and_reported() -> None:
    cache = cache_of()
    assert cache.next_deadline_s() == float("inf")
    (pull,) = cache.start(0.0)
    assert pull == Pull(1, "c1:1", "", (0, 0), 0.0)
    actions = cache.answered(1, MapAnswer(published(3, 5)), 0.1)
    assert [type(action) for action in actions] == [PersistRecord, MapAdopted]
    assert ask(cache, cache.next_deadline_s()) == Pull(2, "c1:1", "us", (3, 5), 0.0)


def test_older_and_equal_maps_are_refused() -> None:
    older = [published(2, 9), published(3, 4), published(3, 5)]
    cache = cache_of()
    actions = answer_all(cache, [MapAnswer(m) for m in (published(3, 5), *older, published(3, 6))])
    assert adopted(actions) == [(3, 5), (3, 6)]


def test_map_and_centers_survive_a_restart() -> None:
    stored = records(answer_all(cache_of(), [MapAnswer(published(3, 5), ("n1:1",))]))[-1]
    again = cache_of(record=stored)
    actions = play(again, dict.fromkeys(CENTERS, GONE) | {"n1:1": MapAnswer(published(3, 4))}, 2.0)
    assert [(each.center, each.stamp) for each in pulls(actions)][3] == ("n1:1", (3, 5))
    assert adopted(actions) == [(3, 5)]


def test_a_stored_center_alone_is_enough_to_start() -> None:
    stored = records(answer_all(cache_of(), [MapAnswer(published(3, 5), ("n1:1",))]))[-1]
    cache = MapCache([], random.Random(1), NO_POLL, stored)
    assert pulls(cache.start(0.0))[0].center == "n1:1"


def test_start_with_every_center_dead_uses_the_stored_map() -> None:
    stored = records(answer_all(cache_of(), [MapAnswer(published(3, 5))]))[-1]
    cache = cache_of(record=stored)
    answer_all(cache, [GONE] * 20)
    assert cache.usable == published(3, 5)


@pytest.mark.parametrize(
    "record",
    [b"", b"x", msgpack.packb([2, None, None, []]), msgpack.packb([1, None, None, [3]]),
     msgpack.packb([1, b"junk", None, []]), msgpack.packb(5)],
)  # fmt: skip
def test_an_unreadable_record_is_logged_and_ignored(record: bytes) -> None:
    cache = cache_of(record=record)
    note, pull = cache.start(0.0)
    assert isinstance(note, Note)
    assert isinstance(pull, Pull)
    assert (cache.map, cache.usable) == (None, None)


def record_of(found: ClusterMap) -> bytes:
    return records(answer_all(cache_of(), [MapAnswer(found)]))[-1]


def test_a_newer_record_or_one_of_another_cluster_replaces_the_stored_one() -> None:
    stored = record_of(published(3, 5))
    assert may_replace(stored, stored)
    assert may_replace(stored, record_of(published(3, 6)))
    assert not may_replace(stored, record_of(published(3, 4)))
    assert may_replace(stored, record_of(published(1, 1, cluster="them")))


def test_a_record_without_a_map_never_replaces_one_with_a_map() -> None:
    stored = record_of(published(3, 5))
    bare = records(answer_all(cache_of(), [NotReady(("n1:1",))]))[-1]
    for worthless in (b"", msgpack.packb(5), msgpack.packb([2, None, None, []]), bare):
        assert may_replace(worthless, stored)
        assert not may_replace(stored, worthless)


def test_an_empty_map_is_taken_and_the_servers_stay_in_use() -> None:
    cache = cache_of()
    actions = answer_all(cache, [MapAnswer(published(3, 5)), MapAnswer(published(3, 6, servers=0))])
    assert adopted(actions) == [(3, 5)]
    assert cache.map == published(3, 6, servers=0)
    again = cache_of(record=records(actions)[-1])
    assert adopted(answer_all(again, [GONE] * 3 + [MapAnswer(published(3, 5))])) == [(3, 5)]
    assert again.map == published(3, 6, servers=0)


def test_a_stored_map_is_unconfirmed_until_a_center_with_a_leader_answers() -> None:
    stored = records(answer_all(cache_of(), [MapAnswer(published(3, 5))]))[-1]
    for answer in (
        NotReady(),
        GONE,
        MapAnswer(None, (), True),
        MapAnswer(published(3, 6), (), True),
    ):
        cache = cache_of(record=stored)
        answer_all(cache, [answer])
        assert not cache.confirmed
        answer_all(cache, [MapAnswer(None)])
        assert cache.confirmed
    cache = cache_of(record=stored)
    answer_all(cache, [MapAnswer(published(3, 6))])
    assert cache.confirmed


def test_the_log_explains_an_empty_map() -> None:
    def logged(*maps: ClusterMap) -> list[str]:
        actions = answer_all(cache_of(), [MapAnswer(each) for each in maps])
        return [each.text for each in actions if isinstance(each, Note)]

    assert logged(published(1, 1, servers=0)) == []
    assert logged(published(1, 1), published(1, 2, servers=0)) == [
        "map without servers: calls go on with the last known servers"
    ]


def test_an_empty_map_does_not_confirm_the_servers() -> None:
    stored = records(answer_all(cache_of(), [MapAnswer(published(3, 5))]))[-1]
    cache = cache_of(record=stored)
    answer_all(cache, [MapAnswer(published(3, 6, servers=0)), MapAnswer(None)])
    assert not cache.confirmed
    cache = cache_of()
    answer_all(cache, [MapAnswer(None), stranger(), MapAnswer(published(1, 2, "them"))])
    assert cache.confirmed


def test_stored_empty_map_is_nothing_to_balance_over() -> None:
    stored = records(answer_all(cache_of(), [MapAnswer(published(1, 1, servers=0))]))[-1]
    again = cache_of(record=stored)
    assert adopted(again.start(0.0)) == []
    assert again.map is not None


def test_pulls_of_twenty_clients_lie_30_to_60_s_apart_jittered() -> None:
    gaps = []
    for seed in range(20):
        cache = cache_of(seed=seed)
        (pull,) = pulls(cache.start(0.0))
        now_s = 0.0
        for _ in range(20):
            assert cache.answered(pull.number, MapAnswer(None), now_s) == []
            gaps.append(cache.next_deadline_s() - now_s)
            now_s = cache.next_deadline_s()
            pull = ask(cache, now_s)
    assert all(30.0 <= gap <= 60.0 for gap in gaps)
    assert min(gaps) < 33.0
    assert max(gaps) > 57.0


def test_dead_centers_are_asked_in_turn_with_growing_delays() -> None:
    cache = cache_of()
    (pull,) = pulls(cache.start(0.0))
    asked, waits, now_s = [pull.center], [], 0.0
    for _ in range(9):
        cache.answered(pull.number, GONE, now_s)
        waits.append(cache.next_deadline_s() - now_s)
        now_s = cache.next_deadline_s()
        pull = ask(cache, now_s)
        asked.append(pull.center)
    assert sorted(asked[:3]) == CENTERS
    assert asked == [*asked[:3], *asked[:3], *asked[:3], asked[0]]
    assert 0.05 <= waits[0] <= 0.1
    assert all(1.0 <= wait <= 2.0 for wait in waits[6:])


def test_a_late_answer_counts_as_failure_and_is_ignored() -> None:
    cache = cache_of()
    cache.start(0.0)
    assert cache.next_deadline_s() == 2.0
    assert cache.tick(1.9) == []
    cache.tick(2.0)
    assert ask(cache, 2.1).center == cache.centers.addresses[1]
    assert cache.answered(1, MapAnswer(published(9, 9)), 2.2) == []
    assert cache.map is None


def test_a_center_without_a_leader_names_the_others() -> None:
    cache = cache_of()
    cache.start(0.0)
    actions = cache.answered(1, NotReady(("n1:1", "c2:1")), 0.0)
    assert len(records(actions)) == 1
    assert sorted(cache.centers.addresses[:2]) == ["c2:1", "n1:1"]
    assert sorted(cache.centers.addresses[2:]) == ["c1:1", "c3:1"]
    pull = ask(cache, 0.2)
    cache.answered(pull.number, MapAnswer(published(1, 1)), 0.2)
    pull = ask(cache, cache.next_deadline_s())
    assert cache.answered(pull.number, NotReady(("stranger:1",)), 60.0) == []


def test_new_centers_are_stored_without_a_new_map() -> None:
    cache = cache_of()
    actions = answer_all(cache, [MapAnswer(published(1, 1)), MapAnswer(None, ("n1:1",))])
    assert len(records(actions)) == 2
    assert cache.centers.named == ("n1:1",)


# -- another cluster ------------------------------------------------------------------


def stranger(version: int = 1, cluster: str = "them") -> Answer:
    return MapAnswer(published(1, version, cluster))


def test_another_cluster_is_taken_after_three_pulls_without_ours() -> None:
    cache = cache_of()
    actions = answer_all(cache, [MapAnswer(published(3, 5)), *[stranger()] * 8])
    assert adopted(actions) == [(3, 5)]
    cache = cache_of()
    actions = answer_all(cache, [MapAnswer(published(3, 5)), *[stranger()] * 9])
    assert adopted(actions) == [(3, 5), (1, 1)]
    assert cache.confirmed
    notes = [action.text for action in actions if isinstance(action, Note)]
    assert [note.rpartition("pulls=")[2] for note in notes] == [
        *("1", "2", "3"),
        "taking the map of another cluster id=them",
    ]


def test_the_map_of_a_temporary_cluster_is_replaced_at_once_and_silently() -> None:
    actions = answer_all(cache_of(), [MapAnswer(published(3, 5, cluster="dev-1")), stranger()])
    assert adopted(actions) == [(3, 5), (1, 1)]
    assert not [action for action in actions if isinstance(action, Note)]
    # A real cluster does not give way to a temporary one any sooner than to another.
    actions = answer_all(cache_of(), [MapAnswer(published(3, 5)), stranger(1, "dev-1")])
    assert adopted(actions) == [(3, 5)]


def test_one_center_with_our_cluster_starts_the_count_over() -> None:
    cache = cache_of()
    answers = [MapAnswer(published(3, 5)), *[stranger()] * 8, MapAnswer(None), *[stranger()] * 8]
    assert adopted(answer_all(cache, answers)) == [(3, 5)]
    assert cache.map == published(3, 5)


def test_a_round_without_an_answer_does_not_change_the_count() -> None:
    answers = [MapAnswer(published(3, 5)), *[stranger()] * 6, *[GONE] * 3, GONE, GONE, stranger()]
    assert adopted(answer_all(cache_of(), answers)) == [(3, 5), (1, 1)]


def test_centers_of_different_other_clusters_are_not_followed() -> None:
    disagree = [stranger(), stranger(1, "others"), GONE]
    answers = [MapAnswer(published(3, 5)), *[stranger()] * 6, *disagree, *[stranger()] * 6]
    assert adopted(answer_all(cache_of(), answers)) == [(3, 5)]


def play(
    cache: MapCache, answers: dict[str, Answer], until_s: float, accepted: bool = False
) -> list[CacheAction]:
    """Answer all requests and dials at once, until `until_s`."""
    now_s, actions, done = 0.0, cache.start(0.0), 0
    while done < len(actions) or cache.next_deadline_s() <= until_s:
        if done == len(actions):
            now_s = cache.next_deadline_s()
            actions += cache.tick(now_s)
            continue
        action, done = actions[done], done + 1
        if isinstance(action, Pull):
            answer = answers[action.center]
            if action.wait_s and answer == MapAnswer(None):
                continue  # nothing new: the center keeps the question
            actions += cache.answered(action.number, answer, now_s)
        elif isinstance(action, DialServers):
            actions += cache.dialled(accepted, now_s)
    return actions


def running(policy: PullPolicy, found: ClusterMap) -> MapCache:
    """Return a cache that has a map from a center. `start` makes it pull again."""
    cache = cache_of(policy)
    answer_all(cache, [MapAnswer(found)])
    return cache


OURS = MapAnswer(None)
"""What a center of the client's own cluster says as long as there is no newer map."""


@pytest.mark.parametrize("policy", [NO_POLL, PullPolicy()], ids=["pulls", "long-poll"])
@pytest.mark.parametrize("answers", [[stranger()] * 3, [GONE, stranger(), stranger()]])
def test_another_cluster_is_taken_at_once_when_no_known_server_is_left(
    policy: PullPolicy, answers: list[Answer]
) -> None:
    cache = running(policy, published(3, 5, servers=2))
    actions = play(cache, dict(zip(CENTERS, answers, strict=True)), 2.0)
    assert adopted(actions) == [(1, 1)]
    assert cache.confirmed
    dialled = next(each.servers for each in actions if isinstance(each, DialServers))
    assert sorted(dialled) == ["10.0.0.0:1", "10.0.0.1:1"]


@pytest.mark.parametrize(
    ("answers", "accepted"),
    [
        ([stranger()] * 3, True),
        ([OURS, stranger(), stranger()], False),
        ([GONE, GONE, stranger()], False),
        ([NotReady(), stranger(), stranger()], False),
        ([GONE, stranger(), stranger(1, "others")], False),
    ],
    ids=["a server is left", "ours is there", "one wrong center", "one does not know", "two"],
)
def test_another_cluster_is_not_taken_while_ours_may_be_healthy(
    answers: list[Answer], accepted: bool
) -> None:
    cache = running(PullPolicy(), published(3, 5))
    assert adopted(play(cache, dict(zip(CENTERS, answers, strict=True)), 50.0, accepted)) == []


def test_a_long_poll_answered_by_another_cluster_has_known_servers_dialled() -> None:
    cache = cache_of(PullPolicy())
    (pull,) = pulls(cache.start(0.0))
    (poll,) = pulls(cache.answered(pull.number, MapAnswer(published(3, 5)), 0.0))
    assert poll.wait_s
    (dial,) = cache.answered(poll.number, stranger(), 5.0)
    assert dial == DialServers(("10.0.0.0:1",))
    assert cache.dialled(True, 5.0) == []
    poll = ask(cache, cache.next_deadline_s())
    (dial,) = cache.answered(poll.number, stranger(), 6.0)
    queue, actions = pulls(cache.dialled(False, 6.0)), list[CacheAction]()
    while queue:
        new = cache.answered(queue.pop(0).number, stranger(), 6.0)
        queue += [each for each in pulls(new) if not each.wait_s]
        actions += new
    assert adopted(actions) == [(1, 1)]


def test_another_cluster_replaces_one_without_servers_at_once() -> None:
    cache = running(NO_POLL, published(3, 5, servers=0))
    assert adopted(play(cache, dict.fromkeys(CENTERS, stranger()), 2.0)) == [(1, 1)]


def test_no_server_of_the_old_cluster_stays_if_the_new_one_has_none() -> None:
    empty = MapAnswer(published(1, 1, "them", servers=0))
    cache = running(NO_POLL, published(3, 5))
    assert MapAdopted(empty.map) in play(cache, dict.fromkeys(CENTERS, empty), 200.0, True)


# -- a start with a stored map --------------------------------------------------------


def restarted(policy: PullPolicy = NO_POLL) -> MapCache:
    """Return a cache that has stored a map, and the center `old:1` beside the configured ones."""
    record = msgpack.packb([1, published(3, 5).encode(), None, ["old:1"]])
    return cache_of(policy, record)


@pytest.mark.parametrize("policy", [NO_POLL, PullPolicy()], ids=["pulls", "long-poll"])
@pytest.mark.parametrize("center", CENTERS)
@pytest.mark.parametrize("other", [GONE, NotReady(("old:1",))])
@pytest.mark.parametrize("stale", [False, True])
def test_any_configured_center_outranks_what_is_stored(policy, center, other, stale) -> None:
    answer = MapAnswer(published(1, 1, "them"), ("new:1",), stale)
    answers = dict.fromkeys(CENTERS, other) | {center: answer, "new:1": GONE}
    actions = play(restarted(policy), answers, 5.0, accepted=True)
    assert adopted(actions) == [(1, 1)]
    assert cache_of(record=records(actions)[-1]).fallback == answer.map


def test_the_stored_map_is_used_at_once_when_a_center_confirms_it_or_all_refuse() -> None:
    assert adopted(play(restarted(), dict.fromkeys(CENTERS, OURS), 0.0)) == [(3, 5)]
    assert adopted(play(restarted(), dict.fromkeys(CENTERS, GONE), 0.0)) == [(3, 5)]


def test_silent_centers_are_all_asked_before_the_stored_map_is_used_until_one_answers() -> None:
    cache = restarted(PullPolicy(patience_s=1.0))
    asked = pulls(cache.start(0.0))
    asked += pulls(cache.tick(cache.next_deadline_s()))
    assert sorted(each.center for each in asked) == CENTERS
    assert cache.next_deadline_s() == 1.0
    assert cache.tick(1.0) == [MapAdopted(published(3, 5))]
    assert adopted(cache.answered(asked[-1].number, stranger(), 1.5)) == [(1, 1)]


@pytest.mark.parametrize(
    "answer",
    [
        MapAnswer(published(1, 1, "them", servers=0), ("c1:1",)),
        MapAnswer(published(3, 6, servers=0), ("c1:1",)),
        NotReady(("c1:1",)),
        Failed("wrong token", auth_error=True),
    ],
    ids=["another cluster lacks the service", "ours does", "other centers", "refused"],
)
def test_nothing_stored_is_used_if_a_center_answers_without_servers(answer) -> None:
    actions = play(restarted(), dict.fromkeys(CENTERS, answer), 10.0)
    assert adopted(actions) == []


# -- long-poll ------------------------------------------------------------------------


def polling() -> tuple[MapCache, Pull]:
    cache = cache_of(PullPolicy())
    cache.start(0.0)
    (poll,) = pulls(cache.answered(1, MapAnswer(published(1, 1)), 0.0))
    assert poll == Pull(2, "c1:1", "us", (1, 1), 25.0)
    return cache, poll


def test_a_long_poll_brings_a_new_map_at_once_and_is_repeated() -> None:
    cache, poll = polling()
    actions = cache.answered(poll.number, MapAnswer(published(1, 2)), 0.5)
    assert adopted(actions) == [(1, 2)]
    (poll,) = pulls(actions)
    assert (poll.stamp, poll.wait_s) == ((1, 2), 25.0)
    (poll,) = pulls(cache.answered(poll.number, MapAnswer(None), 25.5))
    assert poll.center == "c1:1"


def test_a_failed_long_poll_moves_to_another_center_and_pulls_continue() -> None:
    cache, poll = polling()
    assert pulls(cache.answered(poll.number, GONE, 0.5)) == []
    assert 0.55 <= cache.next_deadline_s() <= 0.6
    again = ask(cache, 0.6)
    assert (again.center, again.wait_s) == (cache.centers.addresses[1], 25.0)
    waits = []
    for now_s in (27.7, 40.0, 61.0):
        waits += [pull.wait_s for pull in pulls(cache.tick(now_s))]
    assert 0.0 in waits


def test_long_poll_answered_too_early_does_not_spin() -> None:
    cache, poll = polling()
    for answer in (MapAnswer(None), MapAnswer(published(1, 1)), stranger()):
        assert pulls(cache.answered(poll.number, answer, 0.5)) == []
        assert cache.next_deadline_s() > 0.5
        poll = ask(cache, 0.5 + 2.0)
        cache.tick(0.5)
    assert cache.map == published(1, 1)


def test_a_stored_map_opens_the_long_poll_once_a_center_has_confirmed_it() -> None:
    cache = restarted(PullPolicy())
    (pull,) = pulls(cache.start(0.0))
    assert [each.wait_s for each in pulls(cache.answered(pull.number, OURS, 0.0))] == [25.0]


answers = st.one_of(
    st.builds(
        lambda *figures: MapAnswer(published(*figures)),
        st.integers(0, 3),
        st.integers(0, 3),
        st.sampled_from(["us", "us", "them"]),
        st.integers(0, 1),
    ),
    st.just(MapAnswer(None)),
    st.just(NotReady(("n1:1",))),
    st.just(GONE),
)


@pytest.mark.slow
@settings(max_examples=150)
@given(st.lists(st.tuples(answers, st.booleans(), st.floats(0, 3)), max_size=60), st.booleans())
def test_stamps_never_go_back_within_a_cluster_even_across_restarts(
    history: list[tuple[Answer, bool, float]], long_poll: bool
) -> None:
    policy = PullPolicy(long_poll=long_poll)
    stored: bytes | None = None
    cache, now_s = cache_of(policy), 0.0
    queue = pulls(cache.start(0.0))
    for answer, restart, late_s in history:
        before = cache.map
        if restart and late_s > 2.5:
            cache = cache_of(policy, stored)
            queue = pulls(cache.start(now_s))
        while not queue:
            now_s = max(now_s, cache.next_deadline_s())
            queue = pulls(cache.tick(now_s))
        now_s, usable = now_s + late_s, cache.usable
        actions = cache.answered(queue.pop(0).number, answer, now_s)
        queue += pulls(actions)
        stored = records(actions)[-1] if records(actions) else stored
        after = cache.map
        if before is not None:
            assert after is not None
            assert after.cluster_id != before.cluster_id or after.stamp >= before.stamp
        if usable is not None and usable.servers and usable.cluster_id == after.cluster_id:
            assert cache.usable.servers


def test_a_refresh_pulls_a_second_after_the_last_pull_unless_long_polls_are_used() -> None:
    cache = cache_of()
    answer_all(cache, [MapAnswer(published(1, 1))])
    assert cache.refresh(0.2) == []
    assert cache.next_deadline_s() == 1.0
    assert len(pulls(cache.refresh(1.0))) == 1
    assert polling()[0].refresh(5.0) == []


def seeded_poll(seed: int) -> tuple[MapCache, Pull]:
    cache = cache_of(PullPolicy(), seed=seed)
    (pull,) = pulls(cache.start(0.0))
    actions = cache.answered(pull.number, MapAnswer(published(1, 1), spread_s=8.0), 0.0)
    return cache, next(each for each in pulls(actions) if each.wait_s)


def test_the_clients_of_a_large_center_that_fails_move_one_after_the_other() -> None:
    delays_s = []
    for seed in range(100):
        cache, poll = seeded_poll(seed)
        assert not cache.answered(poll.number, GONE, 0.0)
        delays_s.append(now_s := cache.next_deadline_s())
        cache.answered(ask(cache, now_s).number, GONE, now_s)
        assert cache.next_deadline_s() <= now_s + 0.2, "only once"
    assert min(delays_s) < 1.0 < 7.0 < max(delays_s) < 8.2


def test_a_long_poll_that_a_pull_has_overtaken_is_repeated_at_once() -> None:
    cache, poll = seeded_poll(1)
    (pull,) = pulls(cache.dialled(False, 1.0))
    newer = MapAnswer(published(1, 2), spread_s=8.0)
    cache.answered(pull.number, newer, 1.0)
    (again,) = pulls(cache.answered(poll.number, newer, 1.0))
    assert (again.center, bool(again.wait_s)) == (poll.center, True)


def test_a_full_center_is_left_alone_for_the_time_that_it_asks_for() -> None:
    cache, poll = seeded_poll(1)
    full, now_s, notes = pull_answer(PullResponse(retry_after_ms=5000)), 0.0, []
    for _ in range(3):
        notes += cache.answered(poll.number, full, now_s)
        assert 2.5 <= cache.next_deadline_s() - now_s <= 7.5
        center, poll = poll.center, ask(cache, now_s := cache.next_deadline_s())
        assert poll.center != center
    assert ["clients_max" in each.text for each in notes] == [True]


def test_a_report_brings_the_next_pull_forward_only_if_a_center_has_answered() -> None:
    cache = cache_of()
    cache.pull_soon(0.0)
    answer_all(cache, [MapAnswer(published(1, 1))])
    assert pulls(cache.tick(0.5)) == []
    cache.pull_soon(0.5)
    assert len(pulls(cache.tick(0.5))) == 1
