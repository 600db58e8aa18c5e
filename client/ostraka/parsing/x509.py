"""Reads the subject, validity period and key type of X.509 certificates (RFC 5280, section 4.1).

The SDK does not depend on a cryptography package, and the `ssl` module does not expose key types. This module verifies
no certificate: that remains the job of the TLS library.
"""

from __future__ import annotations

import binascii
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final, NamedTuple

_BLOCK: Final = re.compile(rb"-----BEGIN CERTIFICATE-----([A-Za-z0-9+/=\s]*)-----END CERTIFICATE-----")

# These are the tags of DER elements.
_OBJECT_ID = 0x06
_UTC_TIME = 0x17
_VERSION = 0xA0

_ECDSA: Final = "2a8648ce3d0201"
_ALGORITHMS: Final = {
    "2a864886f70d010101": "RSA",
    "2a864886f70d01010a": "RSA-PSS",
    "2a8648ce380401": "DSA",
    "2b6570": "Ed25519",
    "2b6571": "Ed448",
    "608648016503040311": "ML-DSA-44",
    "608648016503040312": "ML-DSA-65",
    "608648016503040313": "ML-DSA-87",
}
"""The names of the other key algorithms, indexed like `_CURVES`."""
_CURVES: Final = {
    "2a8648ce3d030101": "P-192",
    "2b81040021": "P-224",
    "2a8648ce3d030107": "P-256",
    "2b81040022": "P-384",
    "2b81040023": "P-521",
    "2b8104000a": "secp256k1",
    "2b2403030208010107": "brainpoolP256r1",
    "2b240303020801010b": "brainpoolP384r1",
    "2b240303020801010d": "brainpoolP512r1",
    "2a811ccf5501822d": "SM2",
}
"""The names of elliptic curves, indexed by the DER encoding of their object identifiers, in hexadecimal."""


class Certificate(NamedTuple):
    """One certificate of a PEM file."""

    pem: bytes
    """The certificate's block, exactly as it appears in the file."""
    subject: bytes
    not_before: float
    not_after: float
    """The end of the certificate's validity period. Like `not_before`, it is in seconds since 1970."""
    key_type: str
    """The type of the certificate's public key, such as "RSA", "Ed25519" or "ECDSA P-256"."""


def certificates(pem: bytes) -> list[Certificate]:
    """Return the certificates in `pem` in order, skipping malformed ones and any other content."""
    found = []
    for block in _BLOCK.finditer(pem):
        try:
            found.append(_certificate(block[0], binascii.a2b_base64(block[1])))
        except (ValueError, IndexError):
            continue
    return found


class _Element(NamedTuple):
    tag: int
    content: bytes


def _certificate(pem: bytes, der: bytes) -> Certificate:
    whole, *_ = _elements(der)
    signed, *_ = _elements(whole.content)
    fields = [field.content for field in _elements(signed.content) if field.tag != _VERSION]
    _serial, _signature, _issuer, validity, subject, public_key, *_ = fields
    not_before, not_after = map(_time, _elements(validity))
    algorithm, _key = _elements(public_key)
    return Certificate(pem, subject, not_before, not_after, _key_type(algorithm.content))


def _elements(der: bytes) -> Iterator[_Element]:
    """Split consecutive DER elements. Raises ValueError or IndexError if one is truncated."""
    while der:
        length = der[1]
        start = 2
        if length >= 0x80:  # The long form: the low bits count the bytes that hold the length.
            start += length - 0x80
            length = int.from_bytes(der[2:start], "big")
        if start + length > len(der):
            raise ValueError("truncated DER element")
        yield _Element(der[0], der[start : start + length])
        der = der[start + length :]


def _time(element: _Element) -> float:
    text = element.content.decode("ascii")
    if element.tag == _UTC_TIME:  # This type has a year of two digits, from 1950 to 2049.
        text = ("19" if text >= "50" else "20") + text
    return datetime.fromisoformat(f"{text[:8]}T{text[8:14]}").replace(tzinfo=UTC).timestamp()


def _key_type(algorithm: bytes) -> str:
    identifier, *parameters = _elements(algorithm)
    if identifier.content.hex() != _ECDSA:
        return _ALGORITHMS.get(identifier.content.hex(), "unknown")
    if parameters[0].tag != _OBJECT_ID:
        return "ECDSA with explicit curve parameters"
    return f"ECDSA {_CURVES.get(parameters[0].content.hex(), 'with an uncommon curve')}"
