"""The JSON form of etcd's messages."""

import json
from random import Random
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from ostraka_server.api.etcd.http.decoding import (
    JSON_DEPTH_MAX,
    JSON_TOKENS_MAX,
    InvalidJson,
    Splitter,
    TooLarge,
    decode,
)
from ostraka_server.api.etcd.http.encoding import PIECE_BYTES, encode
from ostraka_server.rules.commands.txn_validation import TXN_DEPTH_MAX
from ostraka_server.wire import etcd_pb2 as etcd
from tests.fuzz import shapes


def split(*pieces: bytes, bytes_max: int = 1 << 20) -> list[bytes]:
    splitter, documents = Splitter(bytes_max), []
    for piece in pieces:
        splitter.feed(piece)
        documents += iter(splitter.next_document, None)
    assert not splitter.is_incomplete
    return documents


def test_every_message_is_encoded_as_protobuf_specifies_and_decoded_in_both_name_styles() -> None:
    random = Random(1)
    for descriptor in etcd.DESCRIPTOR.message_types_by_name.values():
        kind = GetMessageClass(descriptor)
        for _ in range(5):
            message = shapes.fill(kind(), random, shapes.DEPTH_MAX - 2)
            text = b"".join(encode(message))
            assert json.loads(text) == MessageToDict(message, preserving_proto_field_name=True)
            assert decode(text, kind) == message
            assert decode(json.dumps(MessageToDict(message)).encode(), kind) == message


def test_a_large_response_is_encoded_in_small_pieces() -> None:
    ranged = etcd.RangeResponse(kvs=[etcd.KeyValue(key=b"k", value=bytes(1000))] * 1000)
    pieces = list(encode(etcd.TxnResponse(responses=[{"response_range": ranged}])))
    assert max(map(len, pieces)) < PIECE_BYTES + 1500
    assert len(json.loads(b"".join(pieces))["responses"][0]["response_range"]["kvs"]) == 1000


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        ("null", {}),
        ('{"key": null, "limit": null, "other": {"a": [1e999]}, "Key": 1}', {}),
        ('{"key": "+/+/", "range_end": "-_-_"}', {"key": b"\xfb\xff\xbf", "range_end": b"\xfb\xff\xbf"}),
        (r'{"key": "Y\r\nQ==", "range_end": "\/w=="}', {"key": b"a", "range_end": b"\xff"}),
        ('{"key": [97, 255]}', {"key": b"a\xff"}),
        ('{"key": "Yg==", "key": "YQ=="}', {"key": b"a"}),
        ('{"limit": 9223372036854775807, "revision": "-1"}', {"limit": 2**63 - 1, "revision": -1}),
        ('{"countOnly": true, "count_only": false}', {"count_only": True}),
        ('{"sort_order": "DESCEND", "sortTarget": 7}', {"sort_order": 2, "sort_target": 7}),
    ],
)
def test_accepted_spellings(text: str, fields: dict[str, Any]) -> None:
    (document,) = split(text.encode())
    assert decode(document, etcd.RangeRequest) == etcd.RangeRequest(**fields)


@pytest.mark.parametrize(
    ("kind", "text", "problem"),
    [
        (etcd.RangeRequest, b'{"key": "YQ"}', "key must be encoded in base64"),
        (etcd.RangeRequest, b'{"key": "a b="}', "key must be encoded in base64"),
        (etcd.RangeRequest, b'{"key": "\xc3\xa9"}', "key must be encoded in base64"),
        (etcd.RangeRequest, b'{"key": [256]}', "from 0 to 255"),
        (etcd.RangeRequest, b'{"limit": 1.0}', "limit must be an integer"),
        (etcd.RangeRequest, b'{"limit": true}', "limit must be an integer"),
        (etcd.RangeRequest, b'{"limit": "1_0"}', "limit must be an integer"),
        (etcd.RangeRequest, b'{"limit": 9223372036854775808}', "limit must be an integer"),
        pytest.param(etcd.RangeRequest, b'{"limit": %b}' % (b"9" * 5000), "limit must be an integer", id="digits"),
        (etcd.RangeRequest, b'{"limit": NaN}', "not valid JSON"),
        (etcd.RangeRequest, b'{"keys_only": 1}', "true or false"),
        (etcd.RangeRequest, b'{"sort_order": "descend"}', "one of NONE, ASCEND, DESCEND"),
        (etcd.RangeRequest, b'{"key" "YQ=="}', "not valid JSON at character 7"),
        (etcd.RangeRequest, b'{"\xff": 1}', "UTF-8"),
        (etcd.RangeRequest, b"[]", "must be a JSON object"),
        (etcd.AuthenticateRequest, rb'{"name": "\ud800"}', "Unicode"),
        (etcd.MoveLeaderRequest, b'{"targetID": -1}', "an integer from 0"),
        (etcd.TxnRequest, b'{"success": {}}', "success must be an array"),
        (etcd.TxnRequest, b'{"success": [null]}', "an array of objects"),
        (etcd.Compare, b'{"version": 0, "lease": 1}', "version and lease exclude each other"),
    ],
)
def test_rejected_spellings(kind: Any, text: bytes, problem: str) -> None:
    with pytest.raises(InvalidJson, match=problem):
        decode(split(text)[0], kind)


def test_documents_are_found_wherever_the_body_is_divided() -> None:
    documents = [rb'{"a\\": "}\"{", "b": [{}, {"c": "\\\""}]}', b"\n {}", b"null", b'{"":""}']
    body = b"".join(documents) + b"\r\n"
    for at in range(len(body)):
        assert split(body[:at], body[at:]) == documents
    assert split(*(bytes([each]) for each in body)) == documents
    assert split(escapes := b'{"a": "%b"}' % (rb"\"" * 1000)) == [escapes]


def test_size_nesting_and_elements_are_limited_before_a_document_is_complete() -> None:
    assert len(split(b'{"a":1}{"a":1}', bytes_max=7)) == 2
    for body in b'{"a":12}', b'{"a":"123', b" " * 8:
        with pytest.raises(TooLarge):
            split(body, bytes_max=7)
    with pytest.raises(InvalidJson, match="JSON_DEPTH_MAX"):
        split(b'{"a":' + b"[" * JSON_DEPTH_MAX)
    with pytest.raises(InvalidJson, match="JSON_TOKENS_MAX"):
        split(b'{"a":[' + b"0," * JSON_TOKENS_MAX)


def test_the_deepest_valid_transaction_is_within_the_limit() -> None:
    txn = etcd.TxnRequest(success=[{"request_put": {"key": b"k"}}])
    for _ in range(TXN_DEPTH_MAX - 1):
        txn = etcd.TxnRequest(success=[{"request_txn": txn}])
    assert decode(split(*encode(txn))[0], etcd.TxnRequest) == txn
