"""The decoder for the files that users save."""

import gzip

import pytest

from ostraka._util.parsing.decoding import NotText, decoded, decoded_pieces

TEXT = "größe = 1\r\n👪\n"


def one_by_one(data: bytes) -> list[bytes]:
    return [bytes([byte]) for byte in data]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_selects_the_encoding_however_the_file_is_split(encoding: str) -> None:
    data = f"\ufeff{TEXT}".encode(encoding)
    assert decoded(data) == "".join(decoded_pieces(one_by_one(data))) == TEXT


@pytest.mark.parametrize("text", [TEXT, "", "a"])
def test_a_file_without_a_mark_is_utf_8(text: str) -> None:
    assert decoded(text.encode()) == text


@pytest.mark.parametrize(
    ("data", "line"),
    [
        ("a\nb\ncafé\n".encode("cp1252"), 3),
        (TEXT.encode()[:-2], 2),
        (TEXT.encode("utf-16") + b"x", 3),
        ("key,value\n".encode("utf-16-le"), 1),
        ("key,value\n".encode("utf-32"), 1),
        (b"a\nb\0\n", 2),
        (gzip.compress(b"{}", mtime=0), 1),
    ],
    ids=["Windows-1252", "cut UTF-8", "cut UTF-16", "UTF-16 without a mark", "UTF-32", "NUL", "gzip"],
)
def test_invalid_text_gets_one_error_with_its_line(data: bytes, line: int) -> None:
    for chunks in ([data], one_by_one(data)):
        with pytest.raises(NotText, match=f"^line {line} is not text in UTF-8") as raised:
            list(decoded_pieces(chunks))
        assert raised.value.__context__ is None
