"""A declared exception arrives with its message, args and values, and without a subclass's own."""

import copy
import errno
import json
import math
import subprocess
import threading
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pydantic
import pytest

import libevrpc
from libevrpc import RpcClient, RpcError, testing
from libevrpc.call.declared_errors import DeclaredErrors

SECRET = "hunter2"
NOON = datetime(2020, 1, 2, 12, tzinfo=UTC)


def carry(exception, kind=None, keys=("error-type", "error-fields", "error-state")):
    errors = DeclaredErrors([[kind := kind or type(exception)]])
    sent = errors.sent(exception)
    assert SECRET not in f"{sent} {sent.details}"
    assert all(each.isascii() for each in sent.details.values())
    sent.details = {key: each for key, each in sent.details.items() if key in keys}
    with pytest.raises(kind) as caught:
        errors.reraise(sent)
    return caught.value


def raised(function, *arguments):
    with pytest.raises((ValueError, OSError)) as caught:
        function(*arguments)
    return caught.value


@dataclass(frozen=True)
class User:
    name: str


@dataclass(frozen=True)
class StoredUser(User):
    password: str = SECRET


class RenamedError(Exception):
    def __init__(self, when: datetime | None = None, *, euros: float = 0, tags=None, **more):
        super().__init__("later")
        self.until = when
        self.cents, self.extra = round(euros * 100), more
        self.labels = tags or []


class SlotsError(Exception):
    __slots__ = ("count", "größe")

    def __init__(self, number=0, /, größe: str = ""):
        self.count = number
        self.größe = größe


class DoubledError(Exception):
    def __init__(self, size: int = 1):
        self._size = size * 2

    @property
    def size(self):
        return self._size

    def __str__(self):
        return f"size {self._size}"


class DefaultError(Exception):
    status = 500

    def with_status(self, status):
        self.status = status
        return self


@dataclass
class TakenError(Exception):
    user: User
    tries: int = 1


@dataclass
class PostError(Exception):
    item: str

    def __post_init__(self):
        super().__init__(f"no {self.item}")


class NewError(Exception):
    def __new__(cls, reason):
        return super().__new__(cls)

    def __init__(self, reason):
        super().__init__(f"because {reason}")


WHOLE = [
    (RenamedError(NOON, euros=1.5, tags=["a"], b=(1,)), ""),
    (SlotsError(3, "groß"), "größe"),
    (DoubledError(4), "size"),
    (TakenError(User("ada")), "user tries"),
    (TakenError(User("ada"), 2), "user tries"),
    (TakenError(user=User("ada")), "user tries"),
    (PostError("bolt"), "item"),
    (NewError("so"), ""),
    (KeyError((1, "a")), ""),
    (KeyError(UUID(int=7)), ""),
    (ValueError({1: [b"\xff", {2}]}, math.inf, Decimal("1.10"), NOON, timedelta(1, 2, 3)), ""),
    (ValueError("name \udcff"), ""),
    (OSError(errno.EXDEV, "other disk", Path("a"), None, "b"), "errno strerror filename filename2"),
    (FileNotFoundError(errno.ENOENT, "gone", "a"), "errno filename"),
    (raised(b"a\xff".decode), "encoding object start end reason"),
    (raised(json.loads, "[1,"), "msg pos lineno colno"),
    (ImportError("no", name="a", path="b"), "name path"),
    (SyntaxError("odd", ("a.py", 1, 2, "x")), "filename lineno text"),
    (subprocess.CalledProcessError(2, ["ls"], "out"), "returncode cmd stdout"),
]


def described(exception, names):
    return str(exception), exception.args, [getattr(exception, each) for each in names.split()]


@pytest.mark.parametrize(("exception", "names"), WHOLE, ids=lambda each: type(each).__name__)
def test_message_args_and_values_arrive(exception, names):
    found = carry(exception)
    assert described(found, names) == described(exception, names)
    assert type(found) is type(exception) or type(exception) is DoubledError
    carry(exception, keys=("error-type", "error-fields"))  # as a server of 0.2.0 sends it


@pytest.mark.live
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_they_arrive_through_a_proxy(wire):
    @libevrpc.service(errors=list({type(each) for each, _ in WHOLE}))
    class Thrower:
        def throw(self, index: int) -> None:
            raise WHOLE[index][0]

    with testing.serve(Thrower()) as served, RpcClient(served.address, wire=wire) as client:
        for index, (exception, names) in enumerate(WHOLE):
            with pytest.raises(type(exception)) as caught:
                client.proxy(Thrower).throw(index)
            assert described(caught.value, names) == described(exception, names)


class ShopError(ValueError):
    def __init__(self, message: str = "a default"):
        super().__init__(message)


class NoOrderError(ShopError):
    def __init__(self, number, password):
        super().__init__(f"no order {number}")
        self.password = password


class OwnTextError(ShopError):
    def __init__(self, name, password):
        self.name, self.password = name, password

    def __str__(self):
        return f"not {self.name}"


class PassingError(ShopError):
    def __init__(self, message, password):
        ValueError.__init__(self, message, password)
        self.text, self.password = message, password


@pytest.mark.parametrize("kind", [ShopError, ValueError])
@pytest.mark.parametrize(
    ("exception", "message"),
    [
        (NoOrderError(7, SECRET), "no order 7"),
        (OwnTextError("ada", SECRET), "not ada"),
    ],
)
def test_only_the_message_of_a_subclass_arrives(kind, exception, message):
    for found in carry(exception, kind), carry(exception, kind, ("error-type", "error-fields")):
        assert (type(found), found.args, vars(found)) == (kind, (message,), {})


def test_further_args_of_a_subclass_arrive_only_if_the_declared_class_takes_any():
    assert carry(PassingError("refused", SECRET), ShopError).args == ("refused",)
    assert carry(PassingError("refused", 7), ValueError).args == ("refused", 7)


def test_the_message_arrives_although_a_subclass_does_not_call_its_base():
    class BareError(ValueError):
        def __init__(self, text, password=None):
            self.message = text if password else None

    for exception in (BareError("closed"), BareError("closed", SECRET)):
        assert carry(exception, ValueError).args == ("closed",)


def test_an_exception_that_cannot_be_made_fails_only_at_a_proxy():
    errors = DeclaredErrors([[ExceptionGroup]])
    sent = errors.sent(ExceptionGroup("several", [ValueError()]))
    assert "several" in sent.text
    with pytest.raises(RpcError, match="cannot be made"):
        errors.reraise(sent)


def test_the_message_of_a_librarys_subclass_arrives():
    for exception in (
        raised(pydantic.TypeAdapter(int).validate_python, "x"),
        raised((SECRET.encode() * 99 + b"\xff").decode),
    ):
        assert carry(exception, ValueError).args == (str(exception),)
    long = raised(pydantic.TypeAdapter(list[int]).validate_python, ["x"] * 1000)
    assert str(carry(long, ValueError)).startswith("1000 validation errors")


class HoldingError(Exception):
    def __init__(self, users: list[User], *args):
        super().__init__(*args)
        self.users = users


class OnlyArgsError(Exception):
    def __init__(self, user: User):
        super().__init__(user)


@dataclass
class ShownError(Exception):
    users: dict[str, User]

    def __str__(self):
        return f"taken by {self.users['a']}"


@pytest.mark.parametrize(
    "make",
    [
        TakenError,
        lambda user: ShownError({"a": user}),
        lambda user: HoldingError([user], f"{user} exists"),
        lambda user: HoldingError([user], f'"{user}" exists', 2),
        lambda user: HoldingError(users := [user], "taken", users),
    ],
)
def test_a_subclass_in_a_field_is_shown_as_the_annotated_class(make):
    assert described(carry(make(StoredUser("ada"))), "") == described(make(User("ada")), "")


def test_a_subclass_that_is_only_in_args_is_shown_as_the_annotated_class():
    assert str(carry(OnlyArgsError(StoredUser("ada")))) == "User(name='ada')"


def test_what_is_neither_a_field_nor_in_the_message_stays_at_the_server():
    class LoginError(Exception):
        hint = ""

        def __init__(self, user, password=""):
            self.expected = user.password
            self.given = password
            self.hint = password

        def __str__(self):
            return f"wrong password of {len(self.given)} letters"

    class QuietError(ShopError):
        def __init__(self, password):
            ValueError.__init__(self, password)

        def __str__(self):
            return "refused"

    found = carry(LoginError(StoredUser("ada"), SECRET))
    assert str(found) == "wrong password of 7 letters"
    assert not any(hasattr(found, name) for name in ("expected", "given", "hint"))
    assert carry(QuietError(SECRET), ShopError).args == ("refused",)


def test_a_parameter_under_another_name_does_not_become_its_default():
    assert vars(carry(RenamedError(NOON, euros=1.5))) == {"extra": {}, "labels": []}
    assert vars(carry(RenamedError())) == vars(RenamedError())


def test_a_value_that_is_not_sent_is_missing_instead_of_a_default():
    class QueryError(Exception):
        def __init__(self, table: str, token="", connection=None):
            super().__init__(table)
            self.table, self.title, self.log = table, table.title(), []
            self._token = token
            self.link = connection

    @dataclass
    class HiddenError(Exception):
        _token: str = field(default="")

    (exception := QueryError("users", SECRET, threading.Lock())).log.append(SECRET)
    assert vars(carry(exception)) == {"table": "users", "title": "Users"}
    assert vars(QueryError("users")).items() <= vars(carry(QueryError("users"))).items()
    assert not hasattr(carry(HiddenError(SECRET)), "_token")
    assert not hasattr(carry(DefaultError().with_status(404)), "status")


def test_an_object_in_args_arrives_as_the_text_that_the_message_shows():
    assert carry(ValueError(User("ada"))).args == ("User(name='ada')",)
    assert str(carry(error := ValueError("no", User("ada")))) == str(error)
    error = DoubledError()
    error.args = (StoredUser("ada"), {"password": SECRET})
    assert carry(error).args == ("<StoredUser>", "<dict>")


def test_a_corrected_exception_can_be_copied_and_passed_on():
    found = carry(DoubledError(4))
    for each in (copy.deepcopy(found), carry(found, DoubledError)):
        assert described(each, "size") == ("size 8", (4,), [8])


def test_a_peer_sets_no_other_attributes():
    errors = DeclaredErrors([[DefaultError]])

    def receive(state):
        errors.reraise(
            RpcError(9, "", details={"error-type": "DefaultError", "error-state": state})
        )

    with pytest.raises(DefaultError) as caught:
        receive('{"attributes": {"status": 1, "with_status": 2, "__dict__": 3}}')
    assert vars(caught.value) == {}
    for state in ("[]", "{", '{"args": [{"eval": "1"}]}', '{"args": [{"uuid": 1}]}'):
        with pytest.raises(RpcError, match="malformed"):
            receive(state)
