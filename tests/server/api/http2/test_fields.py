"""The decoder of headers agrees with the `hpack` library on valid and on corrupt blocks."""

from random import Random

import hpack
import pytest

from ostraka_server.api.http2.fields import STRING_BYTES_MAX, Decoder, DividedBlock, size_of
from ostraka_server.api.http2.frames import ErrorCode, Violation

NAMES = b":path", b"authorization", b"grpc-timeout", b"te", b"x" * 200


def blocks(random, count):
    """Yield lists of headers with their blocks, from one encoder that uses every representation."""
    encoder = hpack.Encoder()
    for _ in range(count):
        if random.random() < 0.02:
            encoder.header_table_size = random.choice((0, 100, 4096, 4096))
        headers = []
        for _ in range(random.randrange(12)):
            size = random.choices((0, 1, 8, 127, 300, 5000), (20, 200, 20, 2, 1, 0.2))[0]
            value = bytes(random.choices(b"0123456789abcdef\xff", k=size))
            kind = hpack.NeverIndexedHeaderTuple if random.random() < 0.1 else hpack.HeaderTuple
            headers.append(kind(random.choices(NAMES, (1, 1, 9, 9, 0.1))[0], value))
        yield headers, encoder.encode(headers, huffman=random.random() < 0.5)


def test_the_blocks_of_a_connection_are_decoded():
    decoder = Decoder()
    for headers, block in blocks(Random(1), 600):
        assert decoder.decode(block) == headers


def divided(decoder, block, size, bytes_max):
    whole = DividedBlock(decoder, bytes_max)
    for start in range(0, len(block), size):
        whole.add(block[start : start + size])
    whole.check_complete()
    return whole


def test_a_block_may_be_divided_anywhere():
    random, decoder = Random(3), Decoder()
    for headers, block in blocks(random, 300):
        whole = divided(decoder, block, random.choice((1, 2, 7, 100)), 1 << 20)
        assert (whole.headers, whole.size) == (headers, size_of(headers))


@pytest.mark.parametrize("kind", [hpack.HeaderTuple, hpack.NeverIndexedHeaderTuple])
@pytest.mark.parametrize(
    "huge", [(b"name", b"v" * (STRING_BYTES_MAX + 1)), (b"n" * 100_000, b"v" * 100_000)], ids=["value", "both"]
)
def test_a_skipped_string_leaves_the_table_as_the_client_has_it(kind, huge):
    encoder, decoder = hpack.Encoder(), Decoder()
    before, after = (b"before", b"1"), (b"after", b"2")
    whole = divided(decoder, encoder.encode([before, kind(*huge), after], huffman=False), 16_384, 8000)
    assert (whole.headers, whole.size) == ([before, after], size_of([before, huge, after]))
    assert decoder.decode(encoder.encode([before, after, before])) == [before, after, before]


def test_an_entry_beyond_the_first_126_is_found():
    encoder, decoder = hpack.Encoder(), Decoder()
    headers = [(b"a", b"%d" % number) for number in range(100)]
    decoder.decode(encoder.encode(headers))
    block = encoder.encode(headers)
    assert block[0] == 0xFF
    assert decoder.decode(block) == headers


@pytest.mark.deep
def test_a_corrupt_block_has_the_same_result_as_in_the_library():
    random, rejected = Random(2), 0
    for _ in range(600):
        own, reference = Decoder(), hpack.Decoder()
        (_, first), (_, second) = blocks(random, 2)
        assert own.decode(first) == reference.decode(first, raw=True)
        at = random.randrange(len(second) + 1)
        block = second[:at] + random.randbytes(random.randrange(3)) + second[at + random.choice((0, 1, 1000)) :]
        try:
            expected = reference.decode(block, raw=True)
        except hpack.HPACKError:
            rejected += 1
            with pytest.raises(Violation):
                own.decode(block)
        else:
            assert own.decode(block) == expected
    assert 100 < rejected < 500


@pytest.mark.parametrize(
    "block",
    [
        pytest.param(b"\x80", id="index 0"),
        pytest.param(b"\xbe", id="an index beyond the table"),
        pytest.param(b"\x3f\xe2\x1f", id="a table of 4097 bytes"),
        pytest.param(b"\x82\x20", id="a new table size after a header"),
        pytest.param(b"\xff" + b"\x80" * 10_000 + b"\0", id="an endless integer"),
        pytest.param(b"\x01\x05abcd", id="a truncated string"),
        pytest.param(b"\x01\x81\xff", id="too much Huffman padding"),
    ],
)
def test_an_invalid_block_is_a_compression_error(block):
    with pytest.raises(Violation) as raised:
        Decoder().decode(block)
    assert raised.value.code == ErrorCode.COMPRESSION_ERROR


def test_each_header_counts_32_bytes_more_than_its_text():
    assert size_of([(b"te", b"trailers"), (b"a", b"")]) == 2 + 8 + 1 + 2 * 32
