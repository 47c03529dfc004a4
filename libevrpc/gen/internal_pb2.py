"""Generated from libevrpc/proto/internal.proto by tools/generate/messages.py; do not edit."""

from google.protobuf import descriptor_pool, message_factory

DESCRIPTOR = descriptor_pool.Default().AddSerializedFile(
    b"\x0a\x17libevrpc/internal.proto\x12\x05evrpc\x22\x0d\x0a\x0bPingRequest\x22\x0e\x0a\x0cPin"
    b"gResponse\x228\x0a\x0dCancelRequest\x12\x16\x0a\x0ecorrelation_id\x18\x01 \x01(\x03\x12"
    b"\x0f\x0a\x07expired\x18\x02 \x01(\x08\x22\x1f\x0a\x0eCancelResponse\x12\x0d\x0a\x05found"
    b"\x18\x01 \x01(\x08\x22;\x0a\x0fDescribeRequest\x12\x0f\x0a\x07service\x18\x01 \x01(\x09"
    b"\x12\x17\x0a\x0fwith_interfaces\x18\x02 \x01(\x08\x22a\x0a\x10DescribeResponse\x12+\x0a"
    b"\x08services\x18\x01 \x03(\x0b2\x19.evrpc.ServiceDescription\x12\x0d\x0a\x05files\x18\x02 "
    b"\x03(\x0c\x12\x11\x0a\x09not_ready\x18\x03 \x01(\x09\x22L\x0a\x0cSteerRequest\x12\x0f\x0a"
    b"\x07command\x18\x01 \x01(\x09\x12\x0d\x0a\x05value\x18\x02 \x01(\x01\x12\x0d\x0a\x05force"
    b"\x18\x03 \x01(\x08\x12\x0d\x0a\x05reset\x18\x04 \x01(\x08\x22\xd2\x01\x0a\x0dSteerResponse"
    b"\x12\x0f\x0a\x07drained\x18\x01 \x01(\x08\x12\x0e\x0a\x06weight\x18\x02 \x01(\x01\x12\x15"
    b"\x0a\x0dshare_percent\x18\x03 \x01(\x01\x12\x15\x0a\x0dweight_adapts\x18\x04 \x01(\x08\x12"
    b"\x0e\x0a\x06stored\x18\x05 \x01(\x08\x12\x11\x0a\x09in_flight\x18\x06 \x01(\x04\x12\x0d"
    b"\x0a\x05calls\x18\x07 \x01(\x04\x12\x11\x0a\x09processes\x18\x08 \x01(\x0d\x12\x19\x0a\x11"
    b"application_ready\x18\x09 \x01(\x08\x12\x12\x0a\x0aunfinished\x18\x0a \x01(\x04\x22\xce"
    b"\x01\x0a\x12ServiceDescription\x12\x0c\x0a\x04name\x18\x01 \x01(\x09\x12)\x0a\x07methods"
    b"\x18\x02 \x03(\x0b2\x18.evrpc.MethodDescription\x12\x0d\x0a\x05plain\x18\x03 \x01(\x08\x12"
    b"\x0d\x0a\x05typed\x18\x04 \x01(\x08\x12\x0b\x0a\x03doc\x18\x05 \x01(\x09\x12%\x0a\x05types"
    b"\x18\x06 \x03(\x0b2\x16.evrpc.TypeDescription\x12\x11\x0a\x09interface\x18\x07 \x01(\x09"
    b"\x12\x0b\x0a\x03key\x18\x08 \x01(\x09\x12\x0d\x0a\x05spill\x18\x09 \x01(\x08\x223\x0a\x0fT"
    b"ypeDescription\x12\x0c\x0a\x04name\x18\x01 \x01(\x09\x12\x12\x0a\x0adefinition\x18\x02 "
    b"\x01(\x09\x22\xd5\x01\x0a\x11MethodDescription\x12\x0c\x0a\x04name\x18\x01 \x01(\x09\x12"
    b"\x12\x0a\x0ainput_type\x18\x02 \x01(\x09\x12\x13\x0a\x0boutput_type\x18\x03 \x01(\x09\x12"
    b"\x11\x0a\x09signature\x18\x04 \x01(\x09\x12\x14\x0a\x0ctakes_base64\x18\x05 \x01(\x08\x12"
    b"\x18\x0a\x10streams_requests\x18\x06 \x01(\x08\x12\x19\x0a\x11streams_responses\x18\x07 "
    b"\x01(\x08\x12\x0b\x0a\x03doc\x18\x08 \x01(\x09\x12\x0f\x0a\x07example\x18\x09 \x01(\x09"
    b"\x12\x0d\x0a\x05types\x18\x0a \x03(\x0d\x22(\x0a\x0dRecallRequest\x12\x17\x0a\x0fcorrelati"
    b"on_ids\x18\x01 \x03(\x03\x22\x10\x0a\x0eRecallResponse\x225\x0a\x0bMoveRequest\x12\x16\x0a"
    b"\x0ecorrelation_id\x18\x01 \x01(\x03\x12\x0e\x0a\x06number\x18\x02 \x01(\x0d\x22\x0e\x0a"
    b"\x0cMoveResponse\x22\x12\x0a\x10ProcessesRequest\x22`\x0a\x11ProcessesResponse\x12\x11\x0a"
    b"\x09server_id\x18\x01 \x01(\x04\x12\x0e\x0a\x06number\x18\x02 \x01(\x0d\x12(\x0a\x09proces"
    b"ses\x18\x03 \x03(\x0b2\x15.evrpc.ProcessAddress\x225\x0a\x0eProcessAddress\x12\x0e\x0a\x06"
    b"number\x18\x01 \x01(\x0d\x12\x13\x0a\x0bport_offset\x18\x02 \x01(\x112\x8b\x03\x0a\x08Inte"
    b"rnal\x12/\x0a\x04Ping\x12\x12.evrpc.PingRequest\x1a\x13.evrpc.PingResponse\x125\x0a\x06Can"
    b"cel\x12\x14.evrpc.CancelRequest\x1a\x15.evrpc.CancelResponse\x12;\x0a\x08Describe\x12\x16."
    b"evrpc.DescribeRequest\x1a\x17.evrpc.DescribeResponse\x122\x0a\x05Steer\x12\x13.evrpc.Steer"
    b"Request\x1a\x14.evrpc.SteerResponse\x125\x0a\x06Recall\x12\x14.evrpc.RecallRequest\x1a\x15"
    b".evrpc.RecallResponse\x12/\x0a\x04Move\x12\x12.evrpc.MoveRequest\x1a\x13.evrpc.MoveRespons"
    b"e\x12>\x0a\x09Processes\x12\x17.evrpc.ProcessesRequest\x1a\x18.evrpc.ProcessesResponseb"
    b"\x06proto3"
)

_MESSAGES = DESCRIPTOR.message_types_by_name
PingRequest = message_factory.GetMessageClass(_MESSAGES["PingRequest"])
PingResponse = message_factory.GetMessageClass(_MESSAGES["PingResponse"])
CancelRequest = message_factory.GetMessageClass(_MESSAGES["CancelRequest"])
CancelResponse = message_factory.GetMessageClass(_MESSAGES["CancelResponse"])
DescribeRequest = message_factory.GetMessageClass(_MESSAGES["DescribeRequest"])
DescribeResponse = message_factory.GetMessageClass(_MESSAGES["DescribeResponse"])
SteerRequest = message_factory.GetMessageClass(_MESSAGES["SteerRequest"])
SteerResponse = message_factory.GetMessageClass(_MESSAGES["SteerResponse"])
ServiceDescription = message_factory.GetMessageClass(_MESSAGES["ServiceDescription"])
TypeDescription = message_factory.GetMessageClass(_MESSAGES["TypeDescription"])
MethodDescription = message_factory.GetMessageClass(_MESSAGES["MethodDescription"])
RecallRequest = message_factory.GetMessageClass(_MESSAGES["RecallRequest"])
RecallResponse = message_factory.GetMessageClass(_MESSAGES["RecallResponse"])
MoveRequest = message_factory.GetMessageClass(_MESSAGES["MoveRequest"])
MoveResponse = message_factory.GetMessageClass(_MESSAGES["MoveResponse"])
ProcessesRequest = message_factory.GetMessageClass(_MESSAGES["ProcessesRequest"])
ProcessesResponse = message_factory.GetMessageClass(_MESSAGES["ProcessesResponse"])
ProcessAddress = message_factory.GetMessageClass(_MESSAGES["ProcessAddress"])
