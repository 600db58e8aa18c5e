"""How an import reads etcd: its endpoints, its pages, and the check that nobody writes."""

import asyncio
from random import Random

import pytest

from ostraka._protocol.tokens import Secret
from ostraka._util.clock import BootClock
from ostraka.backup.model import Lease
from ostraka_cli.etcd import source as module
from ostraka_cli.etcd.connection import Login, SourceError, parse_endpoints
from ostraka_cli.etcd.source import Source
from tests.cli.etcd.fake_etcd import FakeEtcd


def source_of(etcd: FakeEtcd, login: Login | None = None) -> Source:
    return asyncio.run(Source.current(etcd.client(BootClock(), login)))


def keys_of(source: Source) -> list[bytes]:
    async def read() -> list[bytes]:
        return [kv.key async for page in source.pages() for kv in page]

    return asyncio.run(read())


def having(keys) -> FakeEtcd:
    etcd = FakeEtcd()
    for key in keys:
        etcd.put(key)
    return etcd


@pytest.mark.parametrize(
    ("text", "has_tls_files", "expected"),
    [
        ("etcd1", False, (["etcd1:2379"], False)),
        ("http://a:1/, b:2,a:1", False, (["a:1", "b:2"], False)),
        ("HTTPS://[::1]:1,b", False, (["[::1]:1", "b:2379"], True)),
        ("a:1", True, (["a:1"], True)),
    ],
)
def test_endpoints(text, has_tls_files, expected):
    assert parse_endpoints(text, has_tls_files=has_tls_files) == expected


@pytest.mark.parametrize("text", ["", ",", "unix://socket", "http://a,https://b", "a:port", "a:1/v3"])
def test_invalid_endpoints(text):
    with pytest.raises(ValueError, match=r"endpoint|scheme|host:port"):
        parse_endpoints(text, has_tls_files=False)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(10))
def test_narrowed_ranges_cover_every_key_once(seed, monkeypatch):
    monkeypatch.setattr(module, "PAGE_KEYS_MAX", 1 + seed % 4)
    monkeypatch.setattr(module, "COUNTED_KEYS_MAX", seed)
    random = Random(seed)
    etcd = having(bytes(random.choices(b"\0\1a\xfe\xff", k=random.randint(1, 5))) for _ in range(300))
    assert keys_of(source_of(etcd)) == sorted(etcd.kvs)


@pytest.mark.deep
@pytest.mark.parametrize(
    "key_of",
    [
        lambda number: b"/registry/pods/%08d" % number,
        lambda number: b"/registry/pods/namespace-%d/deployment-%d" % divmod(number, 20),
        lambda number: Random(number).randbytes(16).hex().encode(),
    ],
    ids=["consecutive", "namespaces", "random"],
)
def test_the_work_of_etcd_grows_linearly(key_of, monkeypatch):
    monkeypatch.setattr(module, "PAGE_KEYS_MAX", 8)
    monkeypatch.setattr(module, "COUNTED_KEYS_MAX", 128)
    etcd = having(map(key_of, range(8000)))
    assert len(keys_of(source_of(etcd))) == 8000
    assert etcd.visited_keys < 40 * 8000, "ranges without an end would visit each key 500 times"
    assert etcd.requests < 4 * 8000 / 8


@pytest.mark.deep
def test_large_values_may_follow_small_ones():
    etcd = having(b"a%03d" % number for number in range(30))
    for number in range(6):
        etcd.put(b"b%d" % number, bytes(3 << 19))
    assert keys_of(source_of(etcd)) == sorted(etcd.kvs)
    etcd.put(b"c", bytes(9 << 20))
    with pytest.raises(SourceError, match="the key 'c' cannot be"):
        keys_of(source_of(etcd))


@pytest.mark.parametrize(("reported", "remaining_ms"), [(20, 21_000), (60, 60_000), (9_223_372_036, 60_000), (-3, 0)])
def test_the_remaining_time_of_a_lease_is_rounded_up_and_limited_to_its_ttl(reported, remaining_ms):
    etcd = FakeEtcd()
    etcd.leases[-1] = 60, reported
    assert asyncio.run(source_of(etcd).lease((1 << 64) - 1)) == Lease((1 << 64) - 1, 60_000, remaining_ms)


def test_a_lease_that_is_too_long_is_named():
    etcd = FakeEtcd()
    etcd.leases[0xAB] = 367 * 86_400, 5
    with pytest.raises(SourceError, match="lease 00000000000000ab has a TTL"):
        asyncio.run(source_of(etcd).lease(0xAB))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda etcd: None, ""),
        (lambda etcd: etcd.put(b"\xff"), r"'\\xff' was written at revision 7"),
        (lambda etcd: etcd.put(b"kept", lease=2), "'kept' was written"),
        (lambda etcd: etcd.delete(b"plain"), "'plain' was deleted"),
        (lambda etcd: etcd.delete(b"kept"), "'kept' was deleted"),
        (lambda etcd: (etcd.put(b"new", lease=2), etcd.expire(2)), "'new' was written"),
        (lambda etcd: (etcd.leases.pop(2), etcd.delete(b"kept", b"plain")), "'plain' was deleted"),
        (lambda etcd: (etcd.expire(2), setattr(etcd, "compacted", 7)), "compacted.*--auto-compaction-retention"),
        (lambda etcd: setattr(etcd, "revision", 3), "gone back"),
    ],
)
def test_only_the_end_of_a_lease_may_advance_the_revision(change, message):
    etcd = having([b"plain"])
    etcd.leases = {1: (60, 5), 2: (60, 50)}
    for key, lease in ((b"a", 1), (b"b", 1), (b"kept", 2)):
        etcd.put(key, lease=lease)
    source = source_of(etcd)
    etcd.expire(1)
    change(etcd)
    if message:
        with pytest.raises(SourceError, match=message):
            asyncio.run(source.check_unchanged())
    else:
        asyncio.run(source.check_unchanged())
        assert source.checked_revision == 6 and keys_of(source) == [b"a", b"b", b"kept", b"plain"]


def test_credentials():
    etcd, login = having([b"a"]), Login("root", Secret("secret"))
    assert source_of(etcd, login).keys == 1, "credentials are ignored while etcd does not need them"
    etcd.password = "secret"
    assert source_of(etcd, login).keys == 1
    with pytest.raises(SourceError, match=r"failed \(etcdserver: user name is empty\): pass --etcd-user"):
        source_of(etcd)
    with pytest.raises(SourceError, match="check the user's name and password"):
        source_of(etcd, login._replace(password=Secret("wrong")))
