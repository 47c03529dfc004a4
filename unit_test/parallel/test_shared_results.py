"""Edition 0.3 searches a result for changes while another thread resizes a part of it."""

from collections import deque

from libevrpc.gen import center_pb2
from libevrpc.server.guesses.snapshot import OPAQUE, snapshot_of


class Shared(deque):
    """While `is_busy`, it grows after each reading has begun, as by another thread."""

    is_busy = False

    def __iter__(self):
        reading = super().__iter__()
        if self.is_busy:
            self.append(0)
        return reading


def test_a_result_that_is_resized_during_its_snapshot_is_encoded_again():
    shared = Shared([1])
    shared.is_busy = True
    assert snapshot_of({"recent": shared}) is OPAQUE


def test_a_result_that_is_resized_during_the_comparison_has_changed():
    shared = Shared([1])
    snapshot = snapshot_of({"recent": shared})
    assert not snapshot.has_changed()
    shared.is_busy = True
    assert snapshot.has_changed()


def test_encoding_a_message_is_no_change_of_it():
    message = center_pb2.PlacesResponse(places=["a:1"])
    snapshot = snapshot_of([message])
    message.ByteSize()
    assert snapshot.has_hidden_state
    assert not snapshot.has_changed()
