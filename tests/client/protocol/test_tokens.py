"""Token files are accepted in common encodings, and no message or repr contains a token."""

import codecs
import logging
import os
import traceback

import pytest

from ostraka import aio
from ostraka._protocol import tokens
from ostraka._transport.credentials import token_source
from tests.client.internals import transport_of

TOKEN, OTHER = "ostraka_" + "Zq7" * 14 + "x", "ostraka_" + "Yp6" * 14 + "w"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "app.token"


@pytest.fixture
def sent(monkeypatch):
    """Returns the token that a new client would send."""
    for name in ("OSTRAKA_TOKEN", "OSTRAKA_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)
    return lambda client: transport_of(client)._source.current()


@pytest.mark.parametrize("ending", ["", "\n", "\r\n", " \r\n\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_token_file_may_have_any_common_encoding_and_line_ending(file, encoding, ending):
    file.write_bytes((TOKEN + ending).encode(encoding))
    assert tokens.read(file) == TOKEN


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"\n", "is empty"),
        (f'"{TOKEN}"'.encode(), "enclosed in quotes"),
        (f"Bearer {TOKEN}".encode(), "keep only the token"),
        (f"export OSTRAKA_TOKEN={TOKEN}".encode(), "keep only the token"),
        (f"OSTRAKA_TOKEN={TOKEN}".encode(), "keep only the token"),
        (f"TOKEN={TOKEN}".encode(), "keep only the token"),
        (TOKEN.encode("utf-16-le"), "line 1 is not text in UTF-8"),
        (f'{{"token": "{TOKEN}"}}'.encode(), "JSON"),
        (f"{TOKEN}\n{OTHER}\n".encode(), "has 2 lines"),
        (f"{TOKEN}\u200b".encode(), "U\\+200B"),
        (f"{TOKEN} old".encode(), "a character that no token has"),
        (TOKEN[:20].encode(), "has 20 characters"),
        (TOKEN.encode() * 1000, "but a token has 32 to 256"),
        (b"-----BEGIN PRIVATE KEY-----\n" + TOKEN.encode(), "private key"),
        (TOKEN.encode() + b"\xff", "line 1 is not text in UTF-8"),
        (codecs.BOM_UTF16_LE + TOKEN.encode(), "line 1 is not text in UTF-8"),
    ],
    ids=range(16),
)
def test_an_unusable_file_is_named_with_the_cause_but_not_quoted(file, content, cause):
    file.write_bytes(content)
    with pytest.raises(ValueError, match=rf"app\.token.*{cause}") as raised:
        aio.Client("a:1", token_file=file)
    assert "Zq7" not in "".join(traceback.format_exception(raised.value))
    assert raised.value.__context__ is None


@pytest.mark.parametrize(
    ("make", "cause"),
    [
        (lambda: aio.Client("a:1", token_file=TOKEN), "looks like a token"),
        (lambda: aio.Client("a:1", token=TOKEN, token_file="x"), "not both"),
        (lambda: aio.Client("a:1", token=""), "is empty"),
        (lambda: aio.Client("a:1", token=TOKEN.encode()), "must be a str"),
        (lambda: aio.Client.from_url(f"ostraka://a:1/?token={TOKEN}"), "unknown option, 'token'"),
        (lambda: tokens.parse_id(TOKEN), "16 hexadecimal digits"),
    ],
)
def test_a_token_in_the_wrong_place_is_not_quoted(make, cause):
    with pytest.raises((ValueError, TypeError), match=cause) as raised:
        make()
    assert "Zq7" not in str(raised.value)


def test_a_changed_file_is_followed_and_an_unusable_one_keeps_the_previous_token(file, caplog, monkeypatch):
    file.write_text(TOKEN)
    monkeypatch.chdir(file.parent)
    source = token_source(None, file.name)
    monkeypatch.chdir(file.parent.parent)
    file.write_text("")  # A shell's redirection empties the file first.
    with caplog.at_level(logging.WARNING):
        assert source.current() == source.current() == TOKEN
    assert len(caplog.records) == 1
    file.write_text(OTHER)
    assert source.current() == OTHER
    assert "Yp6" not in repr(vars(source))


def test_a_pipe_is_read_only_once():
    reader, writer = os.pipe()
    os.write(writer, TOKEN.encode())
    os.close(writer)
    source = token_source(None, f"/dev/fd/{reader}")
    os.close(reader)
    assert (source.current(), source.file) == (TOKEN, None)


def test_arguments_override_the_environment_and_the_url(file, sent, monkeypatch):
    file.write_text(TOKEN)
    url = f"ostraka://a:1/?token_file={file}"
    assert (sent(aio.Client.from_url(url)), sent(aio.Client.from_url(url, token=OTHER))) == (TOKEN, OTHER)
    monkeypatch.setenv("OSTRAKA_TOKEN_FILE", str(file))
    assert (sent(aio.Client.from_env()), sent(aio.Client.from_env(token=OTHER))) == (TOKEN, OTHER)
    monkeypatch.setenv("OSTRAKA_TOKEN", OTHER + "\n")
    with pytest.raises(ValueError, match="both OSTRAKA_TOKEN and OSTRAKA_TOKEN_FILE"):
        aio.Client.from_env()
    monkeypatch.setenv("OSTRAKA_TOKEN_FILE", "")
    assert sent(aio.Client.from_env()) == OTHER
