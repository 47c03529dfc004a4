"""Rounding is no change of a value, and every other change of floats and arrays is one."""

import functools
import math
import operator
import random
from dataclasses import dataclass
from typing import Annotated

import numpy as np
import pytest
from pydantic import AfterValidator, BaseModel, PlainSerializer, PlainValidator, model_validator

from libevrpc import RpcError
from libevrpc.encoding.typed.rounding import are_arrays_equal, are_vectors_close
from unit_test.support.codecs import BOTH, failing, one, passed, returned

CHANGED = "it.x: the value would arrive changed"


def changing(hint, change):
    """Return a model and a dataclass, which each apply a function to their field `x`."""

    @dataclass
    class Plain:
        x: hint

        def __post_init__(self):
            self.x = change(self.x)

    if hint is np.ndarray:
        hint = Annotated[hint, PlainValidator(np.asarray), PlainSerializer(np.ndarray.tolist)]
    return one(Annotated[hint, AfterValidator(change)]), Plain


def total(numbers):
    """Add one by one. From Python 3.12 on, `sum` corrects most of its own rounding."""
    return functools.reduce(operator.add, numbers)


def scaled(weights):
    whole = total(weights)
    return [each / whole for each in weights]


def centred(numbers):
    mean = total(numbers) / len(numbers)
    return [each - mean for each in numbers]


def as_embedding(numbers):
    vector = np.array(numbers, np.float32)
    return (vector / np.linalg.norm(vector)).tolist()


def numbers(rng, count=8):
    return [rng.random() for _ in range(count)]


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    ("hint", "change", "make"),
    [
        (list[float], scaled, numbers),
        (list[float], scaled, lambda rng: numbers(rng, 500)),
        (list[float], centred, lambda rng: [100 + each for each in (0, 0.1, 0.2, *numbers(rng))]),
        (list[float], as_embedding, numbers),
        (tuple[float, ...], lambda x: tuple(scaled(x)), numbers),
        (
            dict[str, float],
            lambda x: dict(zip(x, centred(x.values()), strict=True)),
            lambda rng: dict(zip("abc", [0.3 * rng.random() + n for n in (1, 2, 3)], strict=True)),
        ),
        (float, lambda x: x / 7 * 7 * 0.1 * 10, lambda rng: rng.random()),
        (np.ndarray, lambda x: x / (np.linalg.norm(x) + 1e-8), lambda rng: np.array(numbers(rng))),
        (np.ndarray, lambda x: x / x.sum(), lambda rng: np.array(numbers(rng))),
    ],
)
def test_a_value_that_changes_only_by_rounding_is_sent(hint, change, make, kind):
    rng = random.Random(1)
    for cls in changing(hint, change):
        rounded = 0
        for _ in range(30):
            value = cls(x=make(rng))
            sent, found = value.x, passed(cls, value, kind).x
            assert found == pytest.approx(sent)
            rounded += not np.array_equal(found, sent)
        assert rounded  # else this case would pass without any tolerance


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f2", "f4", "f8", "c8"])
def test_an_array_has_the_tolerance_of_its_dtype(dtype):
    _, unit = changing(np.ndarray, lambda x: x / np.linalg.norm(x))
    _, longer = changing(np.ndarray, lambda x: x * (1 + 4 * float(np.finfo(x.dtype).eps) ** 0.35))
    rng = np.random.default_rng(1)
    for _ in range(30):
        assert passed(unit, unit(rng.random((4, 4)).astype(dtype))).x.dtype == dtype
    with failing(CHANGED):
        passed(longer, longer(np.ones(3, dtype)))


class Asset(BaseModel):
    weight: float


class Portfolio(BaseModel):
    assets: list[Asset]

    @model_validator(mode="after")
    def scale(self):
        for asset, weight in zip(self.assets, scaled([a.weight for a in self.assets]), strict=True):
            asset.weight = weight
        return self


def test_weights_in_the_fields_of_models_are_sent():
    rng = random.Random(1)
    for _ in range(20):
        portfolio = Portfolio(assets=[Asset(weight=each) for each in numbers(rng, 50)])
        assert math.isclose(sum(each.weight for each in passed(Portfolio, portfolio).assets), 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hint", "change", "value"),
    [
        (float, lambda x: x + 0.01, 1e9),
        (float, lambda x: x / 2, 1e-300),
        (list[float], lambda x: [each + 1 for each in x], [1.8e9, 1.9e9]),
        (list[float], lambda x: [each + 0.5 for each in x], [1e6, 4.0]),
        (list[float], lambda x: [each * 1.00001 for each in x], [0.1, 0.2]),
        (list[float], lambda x: [x[0], x[1] + 1], [math.inf, 1.0]),
        (list[float], lambda x: [0.0 if math.isnan(x[0]) else math.nan], [1.0]),
        (list[float], lambda x: [0.0 if math.isnan(x[0]) else math.nan], [math.nan]),
        (dict[str, float], lambda x: x | {"rate": x["rate"] / 100}, {"at": 1.7e9, "rate": 5.0}),
        (np.ndarray, lambda x: x + 1, np.array([1.8e9])),
        (list[int], lambda x: [each + 1 for each in x], [10**18]),
        (np.ndarray, lambda x: x / 255, np.array([0.0, 255.0])),
        (np.ndarray, lambda x: x / 255, np.array([math.nan, 255.0])),
        (np.ndarray, lambda x: x + 1, np.array([10**18])),
        (np.ndarray, lambda x: x[1:], np.zeros(3)),
        (np.ndarray, lambda x: x[None], np.zeros(3)),
        (np.ndarray, lambda x: np.where(x > 0, x * 1e200, x), np.array([1.0])),
        (np.ndarray, lambda x: ~x, np.array([True])),
    ],
)
def test_any_other_change_is_refused(hint, change, value):
    for cls in changing(hint, change):
        with (
            np.errstate(over="ignore"),
            pytest.raises(RpcError, match=r"it\.x.*would arrive changed"),
        ):
            passed(cls, cls(x=value))


@pytest.mark.parametrize(
    ("largest", "item", "room"),
    [(0.25, 0.0, 2.5e-7), (1e3, 0.0, 1e-6), (1e12, 0.0, 8.9e-4), (1e9, 1e9, 0.0367)],
)
def test_an_item_has_room_by_its_own_size_and_by_the_largest_one(largest, item, room):
    for share, is_close in (0.95, True), (1.05, False):
        sent, read = [largest, item], [largest, item + share * room]
        assert are_vectors_close(sent, read) == is_close
        assert are_arrays_equal(sent, read, allows_rounding=True) == is_close


def test_standard_scores_of_float32_are_sent():
    _, scores = changing(np.ndarray, lambda x: (x - x.mean()) / x.std())
    rng = np.random.default_rng(1)
    for _ in range(50):
        assert passed(scores, scores((100 + rng.random(50)).astype("f4"))).x.shape == (50,)


def test_a_serializer_that_rounds_is_avoided():
    model = one(Annotated[list[float], PlainSerializer(lambda x: [round(each, 8) for each in x])])
    assert passed(model, model(x=[1 / 3])).x == [1 / 3]
    rounding = PlainSerializer(lambda x: x.round(8).tolist())
    model = one(Annotated[np.ndarray, PlainValidator(np.asarray), rounding])
    assert passed(model, model(x=[1 / 3])).x == [1 / 3]


def test_missing_numbers_are_equal():
    _, cls = changing(np.ndarray, lambda x: x / np.nansum(x))
    rng = np.random.default_rng(1)
    for _ in range(20):
        assert np.isnan(passed(cls, cls(np.append(rng.random(8), math.nan))).x[-1])
    for cls in changing(list[float], lambda x: [*centred(x[:-1]), x[-1]]):
        for _ in range(20):
            assert math.isnan(passed(cls, cls(x=[*numbers(rng), math.nan])).x[-1])


@pytest.mark.parametrize(
    ("sent", "read", "are_equal"),
    [
        (np.array([1, 2]), np.array([1, 2]), True),
        (np.array([1]), np.array([1 + 1e-15]), False),
        (np.array([1 + 1e-15]), np.array([1]), False),
        (np.array(["a", 0.3], object), np.array(["a", 0.1 + 0.2], object), True),
        (np.array(["a", 0.3], object), np.array(["a", 0.4], object), False),
        (np.array(["a", 0.3], object), np.array(["b", 0.3], object), False),
    ],
)
def test_only_the_floats_of_an_array_or_a_table_may_be_rounded(sent, read, are_equal):
    assert are_arrays_equal(sent, read, allows_rounding=True) is are_equal


@BOTH
def test_a_result_arrives_to_the_last_digit(kind):
    _, weights = changing(list[float], scaled)
    rng = random.Random(1)
    for _ in range(30):
        value = weights(numbers(rng))
        assert returned(weights, value, kind) == value
    _, image = changing(np.ndarray, lambda x: x / 255)
    assert returned(image, image(np.array([255.0])), kind).x == [1.0]
