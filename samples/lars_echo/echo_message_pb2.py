"""Generated from samples/lars_echo/echo_message.proto by tools/generate/messages.py; do not edit."""

from google.protobuf import descriptor_pool, message_factory

DESCRIPTOR = descriptor_pool.Default().AddSerializedFile(
    b"\x0a\x12echo_message.proto\x12\x09lars_echo\x22*\x0a\x0bEchoMessage\x12\x0f\x0a\x07content"
    b"\x18\x01 \x01(\x09\x12\x0a\x0a\x02id\x18\x02 \x01(\x05b\x06proto3"
)

_MESSAGES = DESCRIPTOR.message_types_by_name
EchoMessage = message_factory.GetMessageClass(_MESSAGES["EchoMessage"])
