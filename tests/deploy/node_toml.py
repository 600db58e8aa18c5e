"""deploy/node.toml: every setting of a node, with its meaning and its default."""

import json
import re
import textwrap
from collections.abc import Iterable, Iterator
from itertools import groupby

from ostraka_server.base.config import Config
from ostraka_server.base.config.settings import Setting
from tests.repo.sources import ROOT

FILE = ROOT / "deploy" / "node.toml"
WIDTH = 120

HEAD = """\
# Example configuration for Ostraka node n1 on host db1, in a cluster of three nodes.
# Commented-out settings show their default values. docs/reference/configuration.md explains the format.
# This file is generated from the settings: pytest tests/deploy/test_node_toml.py --rewrite
"""
GIVEN = {
    "cluster": "shop",
    "node": "n1",
    "data_dir": "/var/lib/ostraka",
    "join": ["db1:7501", "db2:7501", "db3:7501"],
    "listen_client": "0.0.0.0:7401",
    "advertise_client": "db1:7401",
    "listen_replica": "0.0.0.0:7501",
    "advertise_replica": "db1:7501",
    "listen_http": "0.0.0.0:9401",
    "advertise_http": "db1:9401",
    "tls.cert": "/etc/ostraka/n1.crt",
    "tls.key": "/etc/ostraka/n1.key",
    "tls.ca": "/etc/ostraka/ca.crt",
    "tls.node_names": ["node.ostraka.internal"],
    "tls.client_ca": "/etc/ostraka/client-ca.crt",
    "access.admin_token_file": "/etc/ostraka/admin.token",
}
"""The settings that the example sets. All others keep their defaults."""

_DEFAULT = re.compile(r"^#(?=\S)", re.MULTILINE)


def rendered() -> str:
    """Return the expected contents of the file."""
    of_section = {section: list(settings) for section, settings in groupby(Config.describe(), _section)}
    parts = [HEAD, *_settings(of_section.pop("")), _members()]
    for section, settings in of_section.items():
        parts += [f"[{section}]\n", *_settings(settings)]
    return "\n".join(parts)


def with_defaults(text: str) -> str:
    """Return the file with every default setting uncommented."""
    return _DEFAULT.sub("", text)


def _section(setting: Setting) -> str:
    return setting.key.rpartition(".")[0]


def _settings(settings: Iterable[Setting]) -> Iterator[str]:
    for setting in settings:
        if setting.key != "members":
            name = setting.key.rpartition(".")[2]
            given = setting.key in GIVEN
            value = GIVEN[setting.key] if given else setting.default
            yield f"{_comment(setting.about.meaning)}{'' if given else '#'}{name} = {_toml(value, setting)}\n"


def _members() -> str:
    about = "The nodes that `ostraka init` forms the cluster of. A node that is added later need not be in the list."
    table = '[[members]]\nnode = "n{0}"\nreplica_address = "db{0}:7501"\nclient_address = "db{0}:7401"\n'
    return _comment(about) + "\n".join(map(table.format, (1, 2, 3)))


def _comment(text: str) -> str:
    return textwrap.fill(text, WIDTH, initial_indent="# ", subsequent_indent="# ") + "\n"


def _toml(value: object, setting: Setting) -> str:
    if value is None:
        value = "off" if setting.about.default == "off" else ""
    return json.dumps(value)  # JSON and TOML have the same syntax for strings, numbers and lists of them.
