"""The one encoding of text in a body: UTF-8, with an optional byte order mark."""

from codecs import BOM_UTF8

from libevrpc.errors import Errno, RpcError


def utf8_body(body: bytes, errno: int = Errno.BAD_REQUEST) -> bytes:
    """Return a body of JSON or other text without its byte order mark.

    Raises:
        RpcError: it is not UTF-8; the error has the number `errno`.
    """
    # UTF-16 and UTF-32 may be valid UTF-8 with zero bytes, which no text has.
    if 0 not in body:
        if body.isascii():
            return body
        try:
            body.decode()
        except UnicodeDecodeError:
            pass
        else:
            return body.removeprefix(BOM_UTF8)
    raise RpcError.from_errno(errno, "body is not UTF-8 text; send it as UTF-8")
