"""Internal members still work under the names that releases gave them."""

import random

from libevrpc import Balancer, Endpoint
from libevrpc.aliases import also_named
from libevrpc.balancing.endpoints import EndpointSet


@also_named("size", "steps")
class Owner:
    __slots__ = ("_size_",)

    def _steps_(self):
        return ["owner"]


def test_an_attribute_is_read_and_set_under_both_names():
    owner = Owner()
    owner.size = 1
    assert owner._size_ == 1
    owner._size_ = 2
    assert owner.size == 2
    del owner.size
    assert not hasattr(owner, "_size_")


def test_a_class_attribute_under_the_old_name_reaches_the_library():
    class Theirs(Owner):
        size = 3

    assert Theirs()._size_ == 3


def test_the_override_of_a_later_base_is_found():
    class First(Owner):
        pass

    class Second(Owner):
        def steps(self):
            return ["second"]

    class Both(First, Second):
        pass

    assert Both()._steps_() == ["second"]


def test_a_method_is_overridden_under_either_name():
    class Ours(Owner):
        def _steps_(self):
            return ["ours", *super()._steps_()]

    class Mixin:
        def steps(self):
            return ["theirs", *super().steps()]

    class Theirs(Mixin, Ours):
        pass

    assert Theirs()._steps_() == Theirs().steps() == ["theirs", "ours", "owner"]
    assert Owner()._steps_() == Owner().steps() == ["owner"]


def test_the_private_names_of_a_subclass_replace_no_internal_member():
    class Own(Balancer):
        _pick = _update = _started = None

        def balancing_weight_of(self, endpoint):
            return 7.0

    endpoint = Endpoint("127.0.0.1", 1)
    balancer = Own(random.Random(1))
    balancer._update_(EndpointSet((endpoint,)))
    assert balancer._pick_(0.0) == endpoint
    assert [each.weight for each in balancer._states_()] == [7.0]
