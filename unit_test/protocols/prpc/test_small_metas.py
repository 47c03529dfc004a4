"""The small classes of free-threaded Python read and write what protobuf does."""

import random

import pytest
from google.protobuf.descriptor import FieldDescriptor as Field
from google.protobuf.message import DecodeError, Message
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.gen.rpc_meta_pb2 import RpcMeta, StreamFrameMeta
from libevrpc.protocols.prpc.meta import small_class

SCALARS = {
    Field.TYPE_INT32: st.integers(-(2**31), 2**31 - 1),
    Field.TYPE_INT64: st.integers(-(2**63), 2**63 - 1),
    Field.TYPE_BOOL: st.booleans(),
    Field.TYPE_DOUBLE: st.floats(),
    Field.TYPE_BYTES: st.binary(max_size=3) | st.just(bytes(200)),
}
REQUIRED = {"service_name", "method_name", "stream_id", "chunk_id"}
REPEATED = {"user_fields", "initial_fields", "extra_stream_ids"}
each_meta = pytest.mark.parametrize("original", [RpcMeta, StreamFrameMeta])


def fields_of(descriptor):
    drawn = {}
    for field in descriptor.fields:
        one = SCALARS[field.type] if field.type in SCALARS else fields_of(field.message_type)
        drawn[field.name] = st.lists(one, max_size=2) if field.name in REPEATED else one
    required = {name: drawn.pop(name) for name in sorted(REQUIRED & drawn.keys())}
    return st.fixed_dictionaries(required, optional=drawn)


def value_of(message, descriptor):
    """Return all that the engines can read of a message. `repr` makes NaN equal to itself."""

    def one(value, field):
        return value_of(value, field.message_type) if field.message_type else repr(value)

    return {
        field.name: [one(each, field) for each in getattr(message, field.name)]
        if field.name in REPEATED
        else (message.HasField(field.name), one(getattr(message, field.name), field))
        for field in descriptor.fields
    }


def outcome_of(kind, data, descriptor):
    try:
        return value_of(kind.FromString(data), descriptor)
    except DecodeError:
        return "refused"


@pytest.mark.slow
@each_meta
@given(data=st.data())
def test_they_write_the_same_bytes_and_merge_alike_without_protobuf(original, data):
    small, descriptor, encoded = small_class(original), original.DESCRIPTOR, b""
    for fields in data.draw(st.lists(fields_of(descriptor), min_size=1, max_size=2)):
        assert small(**fields).SerializeToString() == original(**fields).SerializeToString()
        encoded += small(**fields).SerializeToString()
    assert not isinstance(small.FromString(encoded), Message)
    assert outcome_of(small, encoded, descriptor) == outcome_of(original, encoded, descriptor)


@pytest.mark.slow
@pytest.mark.untraced
@each_meta
@given(data=st.data(), seed=st.integers())
def test_damaged_bytes_have_the_same_outcome(original, data, seed):
    small, descriptor, rng = small_class(original), original.DESCRIPTOR, random.Random(seed)
    whole = small(**data.draw(fields_of(descriptor))).SerializeToString() + b"\x78\x01"
    for _ in range(10):
        damaged = bytearray(whole)
        damaged[rng.randrange(len(whole))] = rng.choice((0, 0x7F, 0x80, 0xFF, rng.randrange(256)))
        sent = bytes(damaged[: rng.choice((len(whole), rng.randrange(len(whole))))])
        assert outcome_of(small, sent, descriptor) == outcome_of(original, sent, descriptor)


@pytest.mark.parametrize(
    ("encoded", "is_read_by_protobuf"),
    [
        (b"\x20\x05\x7a\x01x\x78\x01\x79" + bytes(8), False),  # unknown fields, as brpc sends
        (b"\x20\x85\x00", True),  # a padded number
        (b"\x42\x06\x08\x01\x22\x02\x07\x08", True),  # a packed list
        (b"\x20\x05\x7d\x01\x00\x00\x00", True),  # a field of 32 bits
    ],
)
def test_unusual_forms_are_left_to_protobuf(encoded, is_read_by_protobuf):
    read = small_class(RpcMeta).FromString(encoded)
    assert isinstance(read, Message) == is_read_by_protobuf
    assert value_of(read, RpcMeta.DESCRIPTOR) == outcome_of(RpcMeta, encoded, RpcMeta.DESCRIPTOR)


@pytest.mark.parametrize("encoded", [b"\x20" + b"\xff" * 11, b"\x3a\x05x", b"\x79\x00", b"\x20"])
def test_broken_bytes_raise_the_error_of_protobuf(encoded):
    with pytest.raises(DecodeError):
        small_class(RpcMeta).FromString(encoded)


@pytest.mark.parametrize("kind", [RpcMeta, small_class(RpcMeta)])
def test_the_steps_of_the_encoders_work_on_both(kind):
    meta = kind(response={}, stream_settings=None)
    meta.user_fields.add(key=b"k", value=b"v")
    meta.correlation_id = 1
    assert meta.SerializeToString() == b"\x12\x00\x20\x01\x4a\x06\x0a\x01k\x12\x01v"
    with pytest.raises(ValueError, match="out of range"):
        kind(compress_type=2**31).SerializeToString()
