"""A node's settings: precedence of sources, names, types, ranges and constraints between settings."""

import dataclasses
import re
from pathlib import Path

import pytest

from ostraka._transport.connection import COMMAND_BYTES_MAX
from ostraka_server.base.config import SEGMENT_OVERHEAD_BYTES, Address, Config, ConfigError, Limits, Member, Paxos
from ostraka_server.replica.disk.log import LogConfig
from tests.server.base.config_flags import FLAGS

MINIMAL = """
cluster = "dev"
node = "n1"
data_dir = "/d/n1"
[[members]]
node = "n1"
replica_address = "127.0.0.1:7501"
client_address = "127.0.0.1:7401"
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "node.toml"
    path.write_text(MINIMAL)
    return path


def extended(file: Path, text: str, *, top: str = "") -> Path:
    file.write_text(top + MINIMAL + text)
    return file


def config_error(file: Path | None = None, environ: dict[str, str] | None = None, **flags: str) -> str:
    with pytest.raises(ConfigError) as caught:
        Config.from_sources(file, environ or {}, flags)
    return str(caught.value)


def test_a_minimal_file_gets_the_defaults(file: Path) -> None:
    config = Config.from_sources(file, {}, {})
    assert config.members == (Member("n1", Address("127.0.0.1", 7501), Address("127.0.0.1", 7401)),)
    assert config.data_dir == Path("/d/n1")
    assert config.advertise_http == config.listen_http == Address("127.0.0.1", 9401)
    assert (config.paxos, config.limits) == (Paxos(), Limits())


def test_flags_alone_and_variables_alone_describe_the_same_node(file: Path) -> None:
    variables = {"OSTRAKA_" + key.upper(): value for key, value in FLAGS.items()}
    expected = Config.from_sources(file, {}, {})
    assert Config.from_sources(None, {}, FLAGS) == expected
    assert Config.from_sources(None, variables, {}) == expected


def test_a_flag_overrides_a_variable_which_overrides_the_file(file: Path) -> None:
    extended(file, "[paxos]\nheartbeat_ms = 10\nwindow_entries = 10\nelection_timeout_ms = 910\n")
    environ = {"OSTRAKA_PAXOS_HEARTBEAT_MS": "20", "OSTRAKA_PAXOS_WINDOW_ENTRIES": "20"}
    paxos = Config.from_sources(file, environ, {"paxos.heartbeat_ms": "30"}).paxos
    assert (paxos.heartbeat_ms, paxos.window_entries, paxos.election_timeout_ms) == (30, 20, 910)


def test_text_is_converted_to_each_type() -> None:
    environ = {
        "OSTRAKA_REFLECTION": "false",
        "OSTRAKA_LOGGING_FORMAT": "json",
        "OSTRAKA_LISTEN_HTTP": "[::1]:0",
        "OSTRAKA_STORE_CACHE_BYTES": "1_000_000",
    }
    config = Config.from_sources(None, environ, FLAGS)
    assert config.reflection is False
    assert config.logging.format == "json"
    assert str(config.listen_http) == "[::1]:0"
    assert config.store.cache_bytes == 1_000_000


@pytest.mark.deep
@pytest.mark.parametrize(
    ("key", "texts", "value"),
    [
        ("paxos.heartbeat_ms", ["200", "200ms", "0.2s", "200 ms", " 200 "], 200),
        ("limits.connection_age_ms", ["7_200_000", "2h", "120 min", "2 Hours"], 7_200_000),
        ("store.cache_bytes", ["67108864", "67_108_864", "64MiB", "64 mib", "64Mi", "0.0625GiB", "65536 KiB"], 1 << 26),
        ("history.revisions", ["1000", "1_000"], 1000),
        ("reflection", ["false", "False", "FALSE", "no", "off", "0"], False),
        ("logging.level", ["warning", "WARNING", "Warn"], "warning"),
        ("logging.format", ["json", "JSON"], "json"),
        ("split_at", ["a/,b/", "['a/', 'b/']"], (b"a/", b"b/")),
        ("split_at", ["[1]"], (b"[1]",)),
        ("listen_http", ["127.0.0.1:9000", "http://127.0.0.1:9000/", " 127.0.0.1:9000"], Address("127.0.0.1", 9000)),
        ("listen_etcd_http", ["off", "OFF"], None),
    ],
)
def test_each_source_accepts_every_unambiguous_format(file: Path, key: str, texts: list[str], value: object) -> None:
    section, _, name = key.rpartition(".")
    for text in texts:
        top, below = ("", f'[{section}]\n{name} = "{text}"') if section else (f'{name} = "{text}"\n', "")
        for config in (
            Config.from_sources(extended(file, below, top=top), {}, {}),
            Config.from_sources(None, {"OSTRAKA_" + key.replace(".", "_").upper(): text}, FLAGS),
            Config.from_sources(None, {}, FLAGS | {key: text}),
        ):
            assert getattr(getattr(config, section) if section else config, name) == value, text


@pytest.mark.parametrize(
    "text",
    [
        "n1=127.0.0.1:7501/127.0.0.1:7401,",
        "n1 = http://127.0.0.1:7501/http://127.0.0.1:7401/",
        " n1=127.0.0.1:7501/127.0.0.1:7401\n",
    ],
)
def test_the_member_list_tolerates_whitespace_schemes_and_a_trailing_comma(text: str) -> None:
    assert Config.from_sources(None, {}, FLAGS | {"members": text}) == Config.from_sources(None, {}, FLAGS)


@pytest.mark.parametrize(
    "key", ["paxos.heartbeat_ms", "store.cache_bytes", "reflection", "logging.level", "listen_http"]
)
def test_quotes_are_rejected_for_every_type_of_value(key: str) -> None:
    variable = "OSTRAKA_" + key.replace(".", "_").upper()
    assert config_error(None, {variable: '"1"'}, **FLAGS).startswith(
        f'{variable}: the quotes in "1" are part of the value'
    )


def test_members_in_a_file_may_be_strings(file: Path) -> None:
    listed = MINIMAL.partition("[[")[0] + f'members = ["{FLAGS["members"]}"]'
    expected = Config.from_sources(file, {}, {})
    file.write_text(listed)
    assert Config.from_sources(file, {}, {}) == expected


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_may_begin_with_a_byte_order_mark(file: Path, encoding: str) -> None:
    expected = Config.from_sources(file, {}, {})
    file.write_bytes(MINIMAL.replace("\n", "\r\n").encode(encoding))
    assert Config.from_sources(file, {}, {}) == expected


@pytest.mark.parametrize("key", FLAGS)
@pytest.mark.parametrize("quotes", ['""', "''", "“”"])
def test_quotes_from_an_env_file_are_rejected_with_the_variable_name(key: str, quotes: str) -> None:
    text = quotes[0] + FLAGS[key] + quotes[1]
    error = config_error(None, {"OSTRAKA_" + key.upper(): text}, **{k: v for k, v in FLAGS.items() if k != key})
    assert error.startswith(f"OSTRAKA_{key.upper()}: the quotes in {text} are part of the value: remove them")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[paxos]\nhartbeat_ms = 1", "unknown key paxos.hartbeat_ms; did you mean paxos.heartbeat_ms?"),
        ("[paxo]\nheartbeat_ms = 1", "unknown key paxo"),
        (
            "[limits]\nkey_bytes_max = 'four'",
            "must be an integer from 1 to 1099511627776: 'four' is not a valid size: use",
        ),
        (
            "[limits]\nkey_bytes_max = '4KB'",
            "'4KB' has an ambiguous unit: write 4KiB for powers of 1024, or 4000 for powers of 1000",
        ),
        ("[limits]\nkey_bytes_max = 1.5", "limits.key_bytes_max must be an integer from 1 to"),
        ("[paxos]\nheartbeat_ms = '0.5ms'", "'0.5ms' is not a whole number of milliseconds"),
        ("[paxos]\nheartbeat_ms = '10 min'", "paxos.heartbeat_ms must be an integer from 1 to 60000, not 600000"),
        ("[limits]\nkey_bytes_max = true", "limits.key_bytes_max must be an integer"),
        ("[limits]\nkey_bytes_max = 0", "limits.key_bytes_max must be an integer from 1 to"),
        ("[logging]\nlevel = 'loud'", "logging.level must be one of debug, info, warning, error, not 'loud'"),
        ("[[members]]\nnode = 'n2'", "members: member 'n2' is missing replica_address, client_address"),
        ("[[members]]\nnodes = 'n2'", "members: unknown member key nodes; did you mean node?"),
        ("[[", "is not valid TOML"),
        pytest.param("a = " + "[" * 5000, "is not valid TOML", id="lists in lists"),
        pytest.param("a = " + "1" * 5000, "is not valid TOML", id="a number that is too long"),
    ],
)
def test_an_error_in_a_file_names_the_key_and_the_file(file: Path, text: str, message: str) -> None:
    error = config_error(extended(file, text))
    assert message in error
    assert str(file) in error


@pytest.mark.parametrize(
    ("top", "message"),
    [
        ("listen_client = 7401\n", "listen_client: '7401' is not of the form host:port"),
        ("listen_client = 'h:70000'\n", "'h:70000' is not of the form host:port"),
        ("reflection = 'maybe'\n", "reflection must be true or false, not 'maybe'"),
        ("paxos = 3\n", "paxos is a section: write [paxos]"),
    ],
)
def test_an_invalid_top_level_value_is_rejected(file: Path, top: str, message: str) -> None:
    assert message in config_error(extended(file, "", top=top))


def test_an_unreadable_file_is_reported(tmp_path: Path) -> None:
    assert config_error(tmp_path / "absent.toml").startswith(f"cannot read {tmp_path}/absent.toml: No such file")


def test_the_error_for_a_missing_setting_explains_how_to_set_it() -> None:
    assert config_error(cluster="dev") == (
        "node is required: set it in a file named with --config, as OSTRAKA_NODE or --node"
    )


def test_a_mistyped_variable_is_rejected_with_a_suggestion(file: Path) -> None:
    error = config_error(file, {"OSTRAKA_PAXOS_HEARTBEAT": "1"})
    assert error == "unknown environment variable OSTRAKA_PAXOS_HEARTBEAT; did you mean OSTRAKA_PAXOS_HEARTBEAT_MS?"


def test_variables_of_the_client_and_of_kubernetes_are_not_settings(file: Path) -> None:
    environ = {
        "OSTRAKA_ENDPOINTS": "h:1",
        "OSTRAKA_PORT": "tcp://10.0.0.1:7401",
        "OSTRAKA_SERVICE_HOST": "10.0.0.1",
        "OSTRAKA_CLIENT_SERVICE_PORT_GRPC": "7401",
        "OSTRAKA_PORT_7401_TCP_ADDR": "10.0.0.1",
        "PATH": "/bin",
    }
    assert Config.from_sources(file, environ, {}) == Config.from_sources(file, {}, {})


@pytest.mark.parametrize("value", ["", "-n", "a b", "x" * 64, "é"])
def test_an_invalid_name_is_rejected(value: str) -> None:
    assert "is not a valid name" in config_error(None, None, **FLAGS | {"cluster": value})


@pytest.mark.parametrize("value", ["", "3.6", "3.6.0.1", "v3.6.0", "3.6.0-rc.1", "3.06.0", "3.6.x", "3.-6.0"])
def test_a_reported_version_must_be_three_numbers(value: str) -> None:
    assert "is not a valid version" in config_error(None, None, **FLAGS | {"etcd.reported_version": value})


def test_the_reported_version_can_be_set(file: Path) -> None:
    config = Config.from_sources(extended(file, '[etcd]\nreported_version = "3.10.0"'), {}, {})
    assert config.etcd.reported_version == "3.10.0"


@pytest.mark.deep
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"paxos.heartbeat_ms": "350"}, "paxos.election_timeout_ms must be more than twice paxos.heartbeat_ms"),
        ({"limits.value_bytes_max": "4190208"}, "limits.request_bytes_max must exceed"),
        ({"limits.range_response_bytes_max": "1048576"}, "limits.range_response_bytes_max must be at least"),
        ({"paxos.window_bytes": "4000000"}, "paxos.window_bytes must be at least limits.request_bytes_max"),
        ({"log.segment_bytes": "8531968"}, "log.segment_bytes must exceed paxos.window_bytes by at least 147456"),
        ({"log.segment_bytes": "67108865"}, "log.segment_bytes must be a multiple of 4096"),
        ({"limits.timeout_ms_max": "4999"}, "limits.timeout_ms_max must be at least"),
        ({"limits.connection_age_grace_ms": "60000"}, "limits.connection_age_grace_ms must exceed"),
        ({"listen_client": "0.0.0.0:7401"}, "set advertise_client to an address that other hosts can reach"),
        ({"listen_http": "127.0.0.1:7401"}, "listen_client and listen_http must be different"),
        ({"listen_http": "localhost:7401"}, "listen_client and listen_http must be different"),
        ({"listen_http": "0.0.0.0:7401", "advertise_http": "a:1"}, "listen_client and listen_http must be different"),
        ({"listen_etcd_http": "127.0.0.1:9401"}, "listen_http and listen_etcd_http must be different"),
        ({"listen_etcd": "127.0.0.1:7401"}, "listen_client and listen_etcd must be different"),
        ({"listen_etcd_http": "0.0.0.0:2381"}, "set advertise_etcd_http to an address that other hosts can reach"),
        ({"listen_etcd": "off", "advertise_etcd": "db1:2379"}, "advertise_etcd is set without listen_etcd"),
        ({"listen_etcd": "db1:2379", "require_tls": "true"}, "require_tls does not allow listening on db1:2379"),
        ({"node": "n2"}, "members does not list this node, n2"),
        ({"advertise_replica": "db1:7501"}, "n1 in members differ from advertise_replica (db1:7501)"),
        ({"members": FLAGS["members"] + ",n1=h:1/h:2"}, "members lists a node name twice"),
        ({"members": FLAGS["members"] + "/n2=h:1/h:2"}, "separate the members with commas"),
        ({"members": FLAGS["members"] + ",n2=h:0/h:2"}, "members contains port 0"),
        ({"members": FLAGS["members"] + ",n2=h:1/h:1"}, "members lists an address twice"),
    ],
)
def test_contradictory_settings_are_rejected(flags: dict[str, str], message: str) -> None:
    assert message in config_error(None, None, **FLAGS | flags)


def test_a_log_segment_fits_a_full_window() -> None:
    window = 64 * 1024
    log = LogConfig(segment_bytes=window + SEGMENT_OVERHEAD_BYTES)
    assert log.max_payload_bytes >= window


def test_a_wildcard_address_is_allowed_with_an_advertised_address() -> None:
    addresses = {"listen_client": "0.0.0.0:7401", "advertise_client": "db1.example:7401", "require_tls": "false"}
    config = Config.from_sources(None, {}, FLAGS | addresses | {"members": "n1=127.0.0.1:7501/db1.example:7401"})
    assert str(config.advertise_client) == "db1.example:7401"


def test_a_single_node_may_use_any_free_port() -> None:
    ports = {"listen_client": "127.0.0.1:0", "listen_replica": "127.0.0.1:0", "listen_http": "127.0.0.1:0"}
    config = Config.from_sources(None, {}, FLAGS | ports | {"members": "n1=127.0.0.1:0/127.0.0.1:0"})
    assert config.advertise_client.port == 0


def test_a_modified_copy_is_validated_too(file: Path) -> None:
    config = Config.from_sources(file, {}, {})
    with pytest.raises(ConfigError, match="more than twice"):
        dataclasses.replace(config, paxos=Paxos(heartbeat_ms=400))


def test_every_setting_is_described_and_has_its_unit_in_its_name() -> None:
    rows = Config.describe()
    assert {row.key: row.default_text for row in rows}["paxos.heartbeat_ms"] == "150"
    assert {row.key: row.default_text for row in rows}["advertise_client"] == "listen_client"
    for row in rows:
        assert re.fullmatch(r"[A-Z].*\.", row.about.meaning), row.key
        assert row.unit or row.type is not int, row.key
    assert len({row.variable for row in rows}) == len({row.flag for row in rows}) == len(rows)


CERTIFICATES = '[tls]\ncert = "n1.crt"\nkey = "n1.key"\nca = "ca.crt"\n'


@pytest.mark.parametrize("port", ["client", "replica", "etcd", "etcd_http"])
def test_a_port_that_other_hosts_can_reach_needs_tls_by_default(file: Path, port: str) -> None:
    remote = {f"listen_{port}": "0.0.0.0:7000", f"advertise_{port}": "db1:7000", "join": "db2"}
    assert config_error(file, **remote).startswith("require_tls does not allow listening on 0.0.0.0:7000 without TLS")
    assert Config.from_sources(file, {}, remote | {"require_tls": "false"}).open_to_others
    assert not Config.from_sources(extended(file, CERTIFICATES), {}, remote).open_to_others


def test_metrics_and_probes_need_no_tls(file: Path) -> None:
    assert not Config.from_sources(file, {}, {"listen_http": "db1:9401"}).open_to_others


@pytest.mark.parametrize(
    ("flags", "names"),
    [
        ({}, ()),
        ({"listen_replica": "db1:7501"}, ("node.ostraka.internal",)),
        ({"listen_http": "db1:9401"}, ("node.ostraka.internal",)),
        ({"listen_replica": "db1:7501", "tls.node_names": "db*"}, ("db*",)),
        ({"listen_replica": "db1:7501", "require_tls": "false"}, ()),
    ],
)
def test_the_names_of_nodes_are_restricted_once_other_hosts_can_connect(
    file: Path, flags: dict[str, str], names: tuple[str, ...]
) -> None:
    assert Config.from_sources(extended(file, CERTIFICATES), {}, flags | {"join": "db2"}).tls.node_names == names


@pytest.mark.parametrize("missing", ["cert", "key", "ca"])
def test_a_certificate_requires_its_key_and_a_ca(file: Path, missing: str) -> None:
    lines = [line for line in CERTIFICATES.splitlines() if not line.startswith(missing)]
    assert "incomplete: set tls.cert, tls.key and tls.ca" in config_error(extended(file, "\n".join(lines)))


JOINING = {"cluster": "dev", "node": "n4", "data_dir": "/d/n4"}


@pytest.mark.parametrize(
    "value", ['"db1, db2:9 [::1];db1:7501"', '["db1", "tcp://db2:9/", "[::1]:7501"]', '["db1,db2:9", "[::1]"]']
)
def test_join_accepts_lists_and_a_missing_port_and_needs_no_members(tmp_path: Path, value: str) -> None:
    (file := tmp_path / "node.toml").write_text(f"join = {value}")
    config = Config.from_sources(file, {}, JOINING)
    assert config.join == (Address("db1", 7501), Address("db2", 9), Address("::1", 7501))


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ({}, "members is required to form a new cluster, or join"),
        ({"join": ""}, "members is required to form a new cluster, or join"),
        ({"join": "n1=db1:7501/db1:7401"}, "has the form of members"),
        ({"join": "0.0.0.0:7501"}, "cannot connect to"),
        ({"join": "db1:0"}, "cannot connect to"),
        ({"join": "7501"}, "host:port"),
        ({"join": "db1", "listen_replica": "127.0.0.1:0"}, "use fixed replica and client ports"),
        ({"join": "db1", "placement.admit": "auto"}, "set tls.cert"),
        ({"join": "db1", "placement.replicas": "4"}, "must be 1, 3, 5, 7 or 0"),
    ],
)
def test_settings_that_cannot_join_are_rejected(flags: dict[str, str], error: str) -> None:
    assert error in config_error(None, None, **JOINING, **flags)


def test_with_join_members_need_not_list_this_node() -> None:
    assert Config.from_sources(None, {}, FLAGS | {"node": "n4", "join": "db1"}).node == "n4"


def with_etcd_limit(size: str, **others: str) -> Config:
    flags = {key.replace("_", ".", 1): value for key, value in others.items()}
    return Config.from_sources(None, {}, FLAGS | {"etcd.request_bytes_max": size} | flags)


@pytest.mark.parametrize("size", ["1KiB", "1536KiB"])
def test_an_etcd_request_limit_that_is_not_raised_changes_no_other_limit(size: str) -> None:
    config = with_etcd_limit(size)
    assert (config.limits, config.etcd_limit_warning) == (Limits(), None)


def test_a_raised_etcd_request_limit_raises_the_limits_that_depend_on_it() -> None:
    config = with_etcd_limit("3MiB")
    assert config.limits == Limits(value_bytes_max=3 << 20, range_response_bytes_max=(3 << 20) + 4096)
    assert config.etcd_limit_warning is None


@pytest.mark.parametrize(("size", "request_mib"), [("6MiB", 6), ("64MiB", 8)])
def test_a_derived_value_limit_stays_within_what_a_restore_can_send(size: str, request_mib: int) -> None:
    config = with_etcd_limit(size)
    assert 3900 << 10 < config.limits.value_bytes_max < COMMAND_BYTES_MAX - 3 * config.limits.key_bytes_max
    assert config.limits.request_bytes_max == request_mib << 20
    assert "restore" in config.etcd_limit_warning


@pytest.mark.parametrize(
    "setting", ["limits_value_bytes_max", "limits_request_bytes_max", "limits_range_response_bytes_max"]
)
def test_a_limit_that_is_set_is_kept_and_the_node_warns_about_it(setting: str) -> None:
    config = with_etcd_limit("3MiB", **{setting: "2000KiB"})
    assert getattr(config.limits, name := setting.removeprefix("limits_")) == 2000 << 10
    assert f"limits.{name}" in config.etcd_limit_warning


@pytest.mark.parametrize("setting", ["paxos_window_bytes", "limits_calls_in_flight_bytes_max"])
def test_derived_limits_never_make_a_configuration_invalid(setting: str) -> None:
    assert with_etcd_limit("10MiB", **{setting: "5MiB"}).limits.request_bytes_max == 5 << 20
