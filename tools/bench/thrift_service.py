"""The thrift service that thriftpy2's server and client share."""

import io

from thriftpy2.parser import load_fp
from thriftpy2.protocol import TCyBinaryProtocolFactory
from thriftpy2.transport import TCyBufferedTransportFactory

__all__ = ["PROTOCOL", "SERVICE", "TRANSPORT"]

SERVICE = load_fp(
    io.StringIO("service EchoService { string Echo(1: string request) }"), "echo_thrift"
).EchoService
PROTOCOL = TCyBinaryProtocolFactory()
TRANSPORT = TCyBufferedTransportFactory()
