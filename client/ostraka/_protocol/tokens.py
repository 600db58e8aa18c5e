"""The format of access tokens, which the SDK and the server share."""

import re
import secrets
from hashlib import sha256
from pathlib import Path

from ostraka._util.parsing.decoding import NotText, decoded
from ostraka._util.parsing.text import QUOTES, invisible

PREFIX = "ostraka_"
"""The start of every generated token. It lets secret scanners recognize a leaked token."""

ID_BYTES = 8
"""A token's id is this many leading bytes of its hash. The id is not secret."""

LENGTH_MIN = 32
LENGTH_MAX = 256

_FORMAT = re.compile(r"[A-Za-z0-9._~+/-]+=*")  # A bearer token of RFC 6750 has `=` only at its end.
_NAMED = re.compile(r"(?i)authorization:|bearer\s|(export\s+|set\s+|\$env:)?\w+\s*=(?!=*$)")
_GENERATED = re.compile(rf"{PREFIX}[\w-]{{43}}")  # The 32 random bytes take 43 characters in base64.
_FILE_BYTES_MAX = 4096


class Secret(str):
    """A token whose `repr` hides it, so that error reports which print local variables do not contain it."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<token>"


def generate() -> Secret:
    """Return a new token with 256 random bits."""
    return Secret(PREFIX + secrets.token_urlsafe(32))


def is_well_formed(token: str) -> bool:
    """Return whether a text can be a token. Tokens from other generators, such as `openssl rand -hex 32`, are valid."""
    return LENGTH_MIN <= len(token) <= LENGTH_MAX and _FORMAT.fullmatch(token) is not None


def is_generated(token: str) -> bool:
    """Return whether a token has the form that `generate` gives it."""
    return _GENERATED.fullmatch(token) is not None


def hash_of(token: str) -> bytes:
    """Return the hash of a well-formed token, which is all that the cluster stores."""
    return sha256(token.encode("ascii")).digest()


def id_of(token: str) -> str:
    """Return the id of a well-formed token in hexadecimal."""
    return hash_of(token)[:ID_BYTES].hex()


def parse(text: str, source: str) -> Secret:
    """Return the token in `text`, without the whitespace around it.

    Raises ValueError, whose message names `source` and the cause, but never quotes the text.
    """
    text = Secret(text.lstrip("\ufeff").strip())
    if not is_well_formed(text):
        raise ValueError(f"{source} {_flaw(text)}")
    return text


def read(file: Path) -> Secret:
    """Return the token in a file. Raises ValueError as `parse` does."""
    source = f"the token file {file}"
    try:
        with file.open("rb") as stream:
            return parse(Secret(decoded(stream.read(_FILE_BYTES_MAX))), source)
    except NotText as error:
        cause = str(error)
    except OSError as error:
        cause = error.strerror or type(error).__name__

    # The OSError quotes the file's name, which may be a token, so it must not become the context of these errors.
    if looks_like_token(str(file)):
        raise ValueError("the name of the token file looks like a token: give the path of a file that contains it")
    raise ValueError(f"cannot read {source}: {cause}")


def looks_like_token(text: str) -> bool:
    """Return whether a text that should be a name or a path is probably a token, which no message may quote."""
    looks_like_path = "/" in text or "." in text
    return _GENERATED.search(text) is not None or (is_well_formed(text) and not looks_like_path)


def parse_id(text: str) -> bytes:
    """Return the id of a token from its hexadecimal form. Raises ValueError, which does not quote the text."""
    if re.fullmatch(rf"[0-9a-fA-F]{{{2 * ID_BYTES}}}", text) is None:
        raise ValueError(f"the id of a token has {2 * ID_BYTES} hexadecimal digits; `ostraka token list` shows the ids")
    return bytes.fromhex(text)


def _flaw(text: str) -> str:
    """Describe why a text is not a token."""
    if not text:
        return "is empty; `ostraka token create USER` creates a token"
    if text.startswith("-----BEGIN"):
        return "contains a certificate or a private key instead of a token"
    if text.startswith(("{", "[")):
        return "contains JSON instead of only the token"
    lines = text.splitlines()
    if len(lines) > 1:
        return f"has {len(lines)} lines instead of only the token"
    if text[0] in QUOTES:
        return "is enclosed in quotes: remove them"
    if _NAMED.match(text):
        return "starts with the name of a header or a variable: keep only the token"
    if character := invisible(text):
        return f"contains the invisible character {character}: remove it"
    if LENGTH_MIN <= len(text) <= LENGTH_MAX:
        return "contains a character that no token has; tokens consist of ASCII letters, digits and ._~+/-"
    return f"has {len(text)} characters, but a token has {LENGTH_MIN} to {LENGTH_MAX}"
