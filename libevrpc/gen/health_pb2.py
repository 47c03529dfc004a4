"""Generated from libevrpc/proto/health.proto by tools/generate/messages.py; do not edit."""

from google.protobuf import descriptor_pool, message_factory

DESCRIPTOR = descriptor_pool.Default().AddSerializedFile(
    b"\x0a\x15libevrpc/health.proto\x12\x0cevrpc.health\x22%\x0a\x12HealthCheckRequest\x12\x0f"
    b"\x0a\x07service\x18\x01 \x01(\x09\x22\xa7\x01\x0a\x13HealthCheckResponse\x12?\x0a\x06statu"
    b"s\x18\x01 \x01(\x0e2/.evrpc.health.HealthCheckResponse.ServingStatus\x22O\x0a\x0dServingSt"
    b"atus\x12\x0b\x0a\x07UNKNOWN\x10\x00\x12\x0b\x0a\x07SERVING\x10\x01\x12\x0f\x0a\x0bNOT_SERV"
    b"ING\x10\x02\x12\x13\x0a\x0fSERVICE_UNKNOWN\x10\x032\xa6\x01\x0a\x06Health\x12L\x0a\x05Chec"
    b"k\x12 .evrpc.health.HealthCheckRequest\x1a!.evrpc.health.HealthCheckResponse\x12N\x0a\x05W"
    b"atch\x12 .evrpc.health.HealthCheckRequest\x1a!.evrpc.health.HealthCheckResponse0\x01b\x06p"
    b"roto3"
)

_MESSAGES = DESCRIPTOR.message_types_by_name
HealthCheckRequest = message_factory.GetMessageClass(_MESSAGES["HealthCheckRequest"])
HealthCheckResponse = message_factory.GetMessageClass(_MESSAGES["HealthCheckResponse"])
