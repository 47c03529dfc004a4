"""Keep the pickles of 0.2.0 readable, which name this module."""

from libevrpc.grpc.serving.credentials import ServerCertificateConfiguration, ServerCredentials

__all__ = ["ServerCertificateConfiguration", "ServerCredentials"]
