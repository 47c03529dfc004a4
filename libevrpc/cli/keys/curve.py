"""Make the CURVE keys of centers. Keys are hexadecimal here, as they are in files."""

import zmq
from zmq.utils import z85


def new_key_pair() -> tuple[str, str]:
    """Return a new public key and its secret key."""
    public, secret = zmq.curve_keypair()
    return z85.decode(public).hex(), z85.decode(secret).hex()


def public_key_of(secret: str) -> str:
    """Return the public key of a secret key.

    Raises:
        ValueError: the text is no secret key.
    """
    try:
        public = zmq.curve_public(z85.encode(bytes.fromhex(secret)))
    except zmq.ZMQError as exc:
        raise ValueError(str(exc)) from None
    return z85.decode(public).hex()
