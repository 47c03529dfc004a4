"""Files of secrets: permissions, contents, and error texts without the secret."""

import errno
import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from libevrpc import RpcClient, RpcServer
from libevrpc.cli.main import main
from libevrpc.config import credentials
from libevrpc.config.credentials import ShownToken, read_secrets, read_tokens, write_secret
from libevrpc.errors import ConfigError

SECRET = "a-secret-of-32-characters-1234567"


def file_of(folder: Path, text: str, mode: int = 0o600) -> Path:
    path = folder / "secret"
    path.write_text(text)
    path.chmod(mode)
    return path


def test_a_new_secret_is_readable_for_its_owner_only(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    before = os.umask(0)
    try:
        write_secret(path, "about", SECRET)
    finally:
        os.umask(before)
    assert path.stat().st_mode & 0o777 == 0o600
    assert read_secrets(path, "token_file") == [SECRET]


def test_a_secret_is_never_overwritten(tmp_path: Path) -> None:
    path = file_of(tmp_path, SECRET)
    with pytest.raises(ConfigError, match="secret exists"):
        write_secret(path, "about", "another")
    assert path.read_text() == SECRET


def test_a_secret_that_cannot_be_written_is_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigError, match="cannot make it: No such file"):
        write_secret(tmp_path / "none" / "secret", "about", SECRET)

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(credentials.os, "fsync", full)
    with pytest.raises(ConfigError, match="cannot write it: No space left"):
        write_secret(tmp_path / "secret", "about", SECRET)
    assert not (tmp_path / "secret").exists()


@pytest.mark.parametrize("mode", [0o644, 0o604, 0o620, 0o602, 0o777])
def test_a_secret_open_to_others_is_refused(tmp_path: Path, mode: int) -> None:
    path = file_of(tmp_path, SECRET, mode)
    with pytest.raises(
        ConfigError, match=rf"others may .* \(mode {mode:04o}\); chmod 600 .*secret"
    ):
        read_secrets(path, "token_file")


def test_on_a_read_only_mount_the_advice_is_for_kubernetes(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    with pytest.raises(ConfigError, match=r"mode 0644.*`defaultMode: 0440`.*fsGroup") as caught:
        read_secrets(file_of(tmp_path, SECRET, 0o644), "token_file")
    assert "chmod" not in str(caught.value)


@pytest.mark.parametrize("mode", [0o400, 0o600, 0o440, 0o640])
def test_a_secret_of_owner_and_group_is_read(tmp_path: Path, mode: int) -> None:
    path = file_of(tmp_path, f"# comment\n\n  {SECRET} \n", mode)
    assert read_secrets(path, "token_file") == [SECRET]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_secret_is_read_as_editors_save_it(tmp_path: Path, encoding: str) -> None:
    path = file_of(tmp_path, "")
    path.write_bytes(f"# Schlüssel\r\n{SECRET}\r\n".encode(encoding))
    assert read_secrets(path, "token_file") == [SECRET]


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "it has no secret"),
        ("# only this\n", "it has no secret"),
        ("x" * (credentials.FILE_BYTES_MAX + 1), "too long for a file of secrets"),
    ],
)
def test_a_file_without_a_valid_secret_is_refused(
    tmp_path: Path, text: str, complaint: str
) -> None:
    with pytest.raises(ConfigError, match=f"token_file = .*secret: {complaint}"):
        read_secrets(file_of(tmp_path, text), "token_file")
    with pytest.raises(ConfigError, match="token_file = .*none: cannot read it: No such file"):
        read_secrets(tmp_path / "none", "token_file")


def test_every_token_is_accepted_and_the_first_is_sent(tmp_path: Path) -> None:
    tokens = read_tokens(str(file_of(tmp_path, f"{SECRET}\n{SECRET}-2\n")))
    assert tokens is not None
    assert tokens.shown == SECRET.encode()
    assert tokens.name_of(SECRET.encode()) == ""
    assert tokens.name_of(f"{SECRET}-2".encode()) == ""
    assert tokens.name_of(SECRET[:-1].encode()) is None
    assert tokens.name_of(b"") is None
    assert SECRET not in repr(tokens)
    assert read_tokens("") is None


@pytest.mark.parametrize("token", ["short", "x" * 513, "with\x01control-characters"])
def test_the_error_about_a_token_does_not_contain_it(tmp_path: Path, token: str) -> None:
    path = file_of(tmp_path, token)
    with pytest.raises(ConfigError, match="16 to 512") as caught:
        read_tokens(str(path))
    assert token not in str(caught.value)


def test_keygen_makes_a_key_and_prints_its_public_half(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "center.key"
    assert main(["keygen", "center", str(path)]) == 0
    made = capsys.readouterr()
    public = made.out.strip()
    assert len(bytes.fromhex(public)) == 32
    assert "append the public key to the center's line" in made.err
    (secret,) = read_secrets(path, "key_file")
    assert len(bytes.fromhex(secret)) == 32
    assert secret not in made.out + made.err
    assert main(["keygen", "public", str(path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"key_file": str(path), "public_key": public}
    assert main(["keygen", "center", str(path)]) == 2
    assert "exists already" in capsys.readouterr().err


def test_a_centers_key_is_never_sent_as_a_token(tmp_path: Path) -> None:
    path = tmp_path / "center.key"
    assert main(["keygen", "center", str(path)]) == 0
    (secret,) = read_secrets(path, "key_file")
    refusal = r"token_file = .*center\.key: .*secret key of one center; key_file in \[center\]"
    for made in (RpcClient, RpcServer):
        with pytest.raises(ConfigError, match=refusal) as caught:
            made("127.0.0.1:9998", token_file=str(path))
        assert secret not in str(caught.value)
    own = ShownToken(str(file_of(tmp_path, secret)))  # digits that a user chose may look like one
    assert own() == secret.encode()
    path.replace(tmp_path / "secret")
    assert own() == secret.encode(), "a key that takes the token's place is not shown either"


def test_keygen_writes_a_token_alone_too(tmp_path: Path) -> None:
    path, bare = tmp_path / "token", tmp_path / "bare"
    assert main(["keygen", "center", str(path), "--bare", str(bare)]) == 2
    assert main(["keygen", "token", str(path), "--name", "ops", "--bare", str(bare)]) == 0
    assert list(read_secrets(path, "token_file")) == [bare.read_text().strip()]
    assert bare.stat().st_mode & 0o777 == 0o600
    assert main(["keygen", "token", str(tmp_path / "next"), "--bare", str(bare)]) == 2
    assert not (tmp_path / "next").exists()


def test_a_token_is_no_centers_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = str(tmp_path / "token")
    assert main(["keygen", "token", path]) == 0
    with pytest.raises(ConfigError, match=r"key_file = .*token: .*libevrpc: a token; token_file"):
        read_secrets(path, "key_file")
    assert main(["keygen", "public", path]) == 2
    assert "made for another setting" in capsys.readouterr().err


def test_keygen_makes_tokens_and_prints_none(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    assert main(["keygen", "token", str(first)]) == 0
    assert main(["keygen", "token", str(second), "--json"]) == 0
    told = capsys.readouterr()
    one, other = read_tokens(str(first)), read_tokens(str(second))
    assert one is not None
    assert other is not None
    assert one.shown != other.shown
    assert one.shown.decode() not in told.out + told.err
    assert json.loads(told.out.splitlines()[-1]) == {"token_file": str(second)}


@pytest.mark.parametrize("text", ["not hexadecimal", "abcd", "00" * 32 + "\n" + "00" * 32])
def test_keygen_names_a_file_without_a_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str
) -> None:
    path = file_of(tmp_path, text)
    assert main(["keygen", "public", str(path)]) == 2
    assert "not a secret key" in capsys.readouterr().err


def test_an_empty_auth_file_is_not_sent_to_keygen(tmp_path: Path) -> None:
    (tmp_path / "auth").touch(0o600)
    with pytest.raises(ConfigError, match="no secret; write one line, user:password"):
        credentials.read_secrets(tmp_path / "auth", "auth_file")
