"""FastAPI is the oracle: the same functions give the same JSON through it and through libevrpc.

Through a proxy, an argument compares with a local call, and a result with what Pydantic reads from
FastAPI's JSON. `DIFFERENCES` lists where libevrpc deliberately sends something else.
"""

import asyncio
import contextlib
import http.client
import json
import os
import random
import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated

import fastapi
import jsonschema
import pydantic
import pytest
import sqlalchemy
from pydantic import BaseModel
from pydantic.alias_generators import to_camel
from sqlalchemy import orm

import libevrpc
from libevrpc import testing
from libevrpc.encoding.typed.codec import JSON, MSGPACK, Codec
from libevrpc.encoding.typed.json_schemas import schemas_of
from unit_test.support.models import (
    in_dataclass,
    model_kind,
    result_kind,
    state_of,
    within,
    without_excluded,
)

pytestmark = pytest.mark.live
SEEDS = range(int(os.environ.get("LIBEVRPC_TEST_SEEDS", "30")))
REFUSED = "refused"


class Both:
    """Serves `take(value: hint)` and `give() -> hint` through FastAPI and through libevrpc."""

    def __init__(self, hint, give=None):
        self.give, self.taken, self._app = give, [], fastapi.FastAPI()
        self._stack = contextlib.ExitStack()

        async def take(value):
            self.taken.append(value)

        async def give():
            return self.give()

        take.__annotations__ = {"value": Annotated[hint, fastapi.Body(embed=True)], "return": None}
        give.__annotations__ = {"return": hint}
        self._app.post("/take")(take)
        self._app.post("/give")(give)
        take.__annotations__["value"] = hint
        methods = {"take": staticmethod(take), "give": staticmethod(give)}
        self._service = libevrpc.service(type("Both", (), methods))

    def __enter__(self):
        self.served = self._stack.enter_context(testing.serve(self._service()))
        client = self.served.client
        self.proxies = [client.proxy(self._service, content_type=each) for each in (MSGPACK, JSON)]
        return self

    def __exit__(self, *error):
        self._stack.close()

    def ours(self, method, body=b"{}"):
        with contextlib.closing(
            http.client.HTTPConnection(self.served.address, timeout=30)
        ) as link:
            link.request("POST", f"/Both/{method}", body, {"content-type": "application/json"})
            with link.getresponse() as reply:
                return json.load(reply) if reply.status == 200 else REFUSED

    def theirs(self, method, body=b"{}"):
        sent = []

        async def receive():
            return {"type": "http.request", "body": body}

        async def send(message):
            sent.append(message)

        scope = {"type": "http", "method": "POST", "path": f"/{method}", "query_string": b""}
        scope["headers"] = [(b"content-type", b"application/json")]
        with contextlib.suppress(fastapi.exceptions.ResponseValidationError):
            asyncio.run(self._app(scope, receive, send))
        return json.loads(sent[1]["body"]) if sent[0]["status"] == 200 else REFUSED


def nested(rng, kind):
    for _ in range(rng.randrange(3)):
        kind = within(rng, kind)
    return kind


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_an_argument_arrives_as_in_a_local_call(seed):
    rng = random.Random(seed)
    kind = nested(rng, model_kind(rng, 2))
    hint, make = in_dataclass(kind) if seed % 4 == 0 else kind
    with Both(hint) as both:
        for value in (make(rng) for _ in range(4)):
            sent = without_excluded(state_of(value))
            for proxy in both.proxies:
                proxy.take(value)
                assert without_excluded(state_of(both.taken.pop())) == sent
            both.served.client.future("Both.take", value).result()
            assert without_excluded(state_of(both.taken.pop())) == sent
            body = json.dumps({"value": json.loads(Codec(hint).encode(value, JSON))}).encode()
            assert b"salt" not in body
            assert both.ours("take", body) is both.theirs("take", body) is None
            theirs, ours = (without_excluded(state_of(both.taken.pop())) for _ in range(2))
            assert ours == theirs


def readable(data):
    """Return JSON without what Pydantic cannot read back: computed fields and one-way aliases."""
    if isinstance(data, list):
        return list(map(readable, data))
    if not isinstance(data, dict):
        return data
    names = {to_camel(each): each for each in ("first_name", "item_count", "höhe")}
    return {
        names.get(key, key.removesuffix("Alias")): readable(each)
        for key, each in data.items()
        if key not in ("is_computed", "isComputed")
    }


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_result_is_the_json_of_fastapi(seed):
    rng = random.Random(seed)
    if seed % 4 == 0:
        hint, make = in_dataclass(nested(rng, model_kind(rng, 2)))
    else:
        hint, make = nested(rng, result_kind(rng))
    [schema], components = schemas_of([], [hint])
    described = jsonschema.Draft202012Validator(schema | {"components": {"schemas": components}})
    with Both(hint) as both:
        for value in (make(rng) for _ in range(4)):
            both.give = lambda value=value: value
            expected = both.theirs("give")
            assert both.ours("give") == expected != REFUSED
            described.validate(expected)
            text = json.dumps(readable(expected))
            read = pydantic.TypeAdapter(hint).validate_json(text, by_name=True)
            for proxy in both.proxies:
                try:
                    found = proxy.give()
                except libevrpc.RpcError as error:  # `Cents` and an empty card change again.
                    assert "would arrive changed" in error.text  # noqa: PT017
                    assert re.search(r'\d\.\d|"\*"', text)
                else:
                    assert state_of(found, {"token"}) == state_of(read, {"token"})


class Table(orm.DeclarativeBase):
    pass


class TeamRow(Table):
    __tablename__ = "teams"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    budget: orm.Mapped[int]
    members: orm.Mapped[list[MemberRow]] = orm.relationship()

    @property
    def size(self):
        return len(self.members)


class MemberRow(Table):
    __tablename__ = "members"
    full_name: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    password_hash: orm.Mapped[bytes]
    team: orm.Mapped[int] = orm.mapped_column(sqlalchemy.ForeignKey("teams.id"))


class Member(BaseModel, from_attributes=True, alias_generator=to_camel, populate_by_name=True):
    full_name: str


class Team(BaseModel, from_attributes=True):
    budget: Annotated[float, pydantic.PlainSerializer(lambda it: round(it, -1))]
    size: int = 0
    members: list[Member] = []


@pytest.fixture
def session():
    options = {"poolclass": sqlalchemy.StaticPool, "connect_args": {"check_same_thread": False}}
    Table.metadata.create_all(engine := sqlalchemy.create_engine("sqlite://", **options))
    with orm.Session(engine) as made:
        made.add(TeamRow(budget=1999, members=[MemberRow(full_name="Ada", password_hash=b"\xff")]))
        made.commit()
        yield made
    engine.dispose()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hint", "query"),
    [
        (Team, lambda db: db.get(TeamRow, 1)),
        (Team | None, lambda db: db.get(TeamRow, 1)),
        (list[Team], lambda db: db.scalars(sqlalchemy.select(TeamRow))),
        (list[Team], lambda db: db.query(TeamRow)),
        (Sequence[Team], lambda db: db.scalars(sqlalchemy.select(TeamRow)).all()),
        (list[Team], lambda db: db.execute(sqlalchemy.select(TeamRow.budget))),
        (list[Team], lambda db: db.execute(sqlalchemy.select(TeamRow.budget)).mappings().all()),
        (dict[int, list[Team]], lambda db: {1: [db.get(TeamRow, 1)]}),
        (Team, lambda db: {"budget": 1999, "members": db.get(TeamRow, 1).members}),
    ],
)
def test_rows_of_sqlalchemy_are_read_by_their_attributes(session, hint, query):
    with Both(hint, lambda: session.expire_all() or query(session)) as both:
        expected = both.theirs("give")
        assert "2000" in json.dumps(expected)
        assert both.ours("give") == expected
        read = pydantic.TypeAdapter(hint).validate_json(json.dumps(expected))
        assert [each.give() for each in both.proxies] == [read, read]


class Score(BaseModel):
    value: float


class Doubled(BaseModel):
    value: int

    @pydantic.model_validator(mode="after")
    def double(self):
        self.value *= 2
        return self


class Named(BaseModel, alias_generator=to_camel):
    full_name: str = ""


@dataclass
class Upload:
    score: Score
    data: bytes


DIFFERENCES = {
    # The forms of 0.2.0, which its callers read.
    "bytes outside a model are base64": (
        Upload,
        lambda: Upload(Score(value=1), b"a"),
        {"score": {"value": 1}, "data": "a"},
        {"score": {"value": 1}, "data": "YQ=="},
    ),
    "a duration outside a model has seconds": (
        timedelta,
        lambda: timedelta(hours=1),
        "PT1H",
        "PT3600S",
    ),
    "outside a model, text is no number": (int, lambda: "1", 1, REFUSED),
    # FastAPI changes these values under the status 200.
    "a missing field fails": (Score, Score.model_construct, {}, REFUSED),
    "an instance is not validated again": (
        Doubled,
        lambda: Doubled(value=1),
        {"value": 4},
        {"value": 2},
    ),
    "an attribute is found without its alias": (
        Named,
        lambda: MemberRow(full_name="Ada"),
        {"fullName": ""},
        {"fullName": "Ada"},
    ),
}
"""The hint, what makes the result, FastAPI's JSON and ours. Also, NaN fails and is never null."""


@pytest.mark.parametrize(("hint", "give", "theirs", "ours"), DIFFERENCES.values(), ids=DIFFERENCES)
def test_the_known_differences(hint, give, theirs, ours):
    with Both(hint, give) as both:
        assert (both.theirs("give"), both.ours("give")) == (theirs, ours)


def test_a_json_field_is_text_only_for_a_proxy():
    model = pydantic.create_model("Stored", data=(pydantic.Json[list[int]], ...))
    with Both(model, lambda: model(data="[1]")) as both:
        assert both.theirs("give") == both.ours("give") == {"data": [1]}
        assert [each.give().data for each in both.proxies] == [[1], [1]]


@pytest.mark.slow
@pytest.mark.parametrize("value", [None, {}, {"value": "x"}, [], MemberRow()])
def test_both_refuse_an_invalid_result(value):
    with Both(Score, lambda: value) as both:
        assert both.theirs("give") == both.ours("give") == REFUSED
