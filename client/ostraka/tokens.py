"""The format of access tokens, which the SDK and the server share."""

from __future__ import annotations

import re
import secrets
from hashlib import sha256

PREFIX = "ostraka_"
"""The start of every generated token. It lets secret scanners recognize a leaked token."""

ID_BYTES = 8
"""A token's id is this many leading bytes of its hash. The id is not secret."""

LENGTH_MIN, LENGTH_MAX = 32, 256

_FORMAT = re.compile(rf"[A-Za-z0-9._~+/=-]{{{LENGTH_MIN},{LENGTH_MAX}}}")


def generate() -> str:
    """Return a new token with 256 random bits."""
    return PREFIX + secrets.token_urlsafe(32)


def is_well_formed(token: str) -> bool:
    """Return whether a text can be a token. Tokens from other generators, such as `openssl rand -hex 32`, are valid."""
    return _FORMAT.fullmatch(token) is not None


def hash_of(token: str) -> bytes:
    """Return the hash of a well-formed token, which is all that the cluster stores."""
    return sha256(token.encode("ascii")).digest()
