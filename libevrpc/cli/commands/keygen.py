"""`libevrpc keygen`: make the secrets of a cluster, each in a file of its own."""

from __future__ import annotations

import argparse
import os
import re
import secrets
import sys

from libevrpc.cli.output import ExitStatus, print_json
from libevrpc.config.credentials import NOTES, read_secrets, write_secret
from libevrpc.errors import ConfigError

TOKEN_BYTES = 32


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "kind",
        choices=("center", "token", "public"),
        help="center: make a center's secret key and print its public key. token: make the token"
        " that servers and clients of a cluster send. public: print the public key of an existing"
        " secret key",
    )
    parser.add_argument(
        "file",
        help="file of the secret. A new one is readable for its owner only; an existing file is"
        " never overwritten",
    )
    parser.add_argument("--name", help="of a token: the identity of the callers that send it")
    parser.add_argument(
        "--bare",
        metavar="FILE",
        help="of a token: a second file, with nothing but the token, as Prometheus's"
        " credentials_file needs it",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the result, or the error, as JSON"
    )


def run(given: argparse.Namespace) -> ExitStatus:
    """Make or read one secret; print only what may be public.

    Raises:
        ConfigError: the file exists, cannot be written or read, or holds no key.
    """
    if given.kind == "token":
        if given.name and not re.fullmatch(r"[\w.:/@-]+", given.name, re.ASCII):
            raise ConfigError(f"--name {given.name!r}: write one word, such as billing")
        named = f"\n# name: {given.name}" if given.name else ""
        if given.bare == given.file:
            raise ConfigError("--bare takes the name of a second file")
        token = secrets.token_urlsafe(TOKEN_BYTES)
        write_secret(given.file, NOTES["token_file"] + named, token)
        try:
            if given.bare:
                write_secret(given.bare, "", token)
        except ConfigError:
            os.unlink(given.file)  # so that the corrected command can make both
            raise
        if given.json:
            print_json(
                {"token_file": given.file} | ({"bare_file": given.bare} if given.bare else {})
            )
        else:
            also = " for that caller, and append it to the token files of the others" * bool(named)
            also += f"; {given.bare} has the token alone" if given.bare else ""
            print(f"wrote {given.file}: set token_file to it{also}", file=sys.stderr)
        return ExitStatus.OK
    if given.bare:
        raise ConfigError("--bare is for a token")

    import zmq
    from zmq.utils import z85

    if given.kind == "center":
        public, secret = zmq.curve_keypair()
        write_secret(given.file, NOTES["key_file"], z85.decode(secret).hex())
    else:
        lines = read_secrets(given.file, "key_file")
        try:
            (line,) = lines
            public = zmq.curve_public(z85.encode(bytes.fromhex(line)))
        except (ValueError, zmq.ZMQError):
            text = f"{given.file}: not a secret key; `libevrpc keygen center` makes one"
            raise ConfigError(text) from None
    public_key = z85.decode(public).hex()
    if given.json:
        print_json({"key_file": given.file, "public_key": public_key})
    else:
        note = "append the public key to the center's line in every centers_list:"
        print(note, file=sys.stderr)
        print(public_key)
    return ExitStatus.OK
