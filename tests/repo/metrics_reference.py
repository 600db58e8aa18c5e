"""The tables of docs/reference/metrics.md, which are generated from the metrics that a node exports."""

import re
from functools import cache, partial
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from ostraka_cli.docs.manual import Manual
from ostraka_server.node import etcd_metrics
from ostraka_server.services.status.problems import Kind
from scripts.documents import ROOT, Block, table
from tests.server.node.exposed_metrics import exposed

PAGE = "docs/reference/metrics.md"

SECTIONS = {
    "process": r"(process|python)_",
    "access": r"ostraka_access_",
    "network": r"ostraka_replica_",
    "watches": r"ostraka_(group_)?watch",
    "log": r"ostraka_log_",
    "store": r"ostraka_(store|snapshot|history|group_(checkpoint|unflushed|store|damaged))",
    "placement": r"ostraka_(nodes|replication|groups|moves|placement|shards|group_(live_)?voter)",
    "requests": r"grpc_|ostraka_(operation|calls|transaction|exchange|unsent|requests|stalled)",
    "data": (
        r"ostraka_(quota|queue)_"
        r"|ostraka_group_(revision|compact|history|held|lease|expired|lock|transaction|reservation|session)"
    ),
    "consensus": r"ostraka_(group|driver)_",
    "node": r"ostraka_",
}
"""The beginnings of the metrics' names in each table. The first match counts."""

_ALERT = re.compile(r"\bOstraka[A-Z]\w+")
_DOCS_COMMAND = re.compile(r"`ostraka docs (?P<reference>[\w-]+(?P<anchor>#[\w-]+)?)`")


class _Row(NamedTuple):
    name: str
    type: str
    labels: str
    meaning: str


def _linked(help_text: str, manual: Manual) -> str:
    """Return a help text in which the alerts and the pages of the manual are links."""

    def link_to_page(command: re.Match[str]) -> str:
        page, text = manual.look_up(command["reference"])
        title = text.splitlines()[0].lstrip("# ")
        path = page.path.relative_to(ROOT / "docs").as_posix()
        return f"[{title}](../{path}{command['anchor'] or ''})"

    text = _DOCS_COMMAND.sub(link_to_page, help_text)
    return _ALERT.sub(lambda alert: f"[{alert[0]}](../operate/runbook.md#{alert[0].lower()})", text)


@cache
def _rows_by_section() -> dict[str, list[_Row]]:
    """Read a real exposition, because a metric gets some of its labels only when the node exports it."""
    manual = Manual()
    sections: dict[str, list[_Row]] = {section: [] for section in SECTIONS}
    for family in text_string_to_metric_families(exposed()):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = {label for sample in family.samples for label in sample.labels if label != "le"}
        row = _Row(f"`{name}`", family.type, ", ".join(sorted(labels)), _linked(family.documentation, manual))

        section = next(section for section, beginning in SECTIONS.items() if re.match(beginning, name))
        sections[section].append(row)
    return sections


def _section(section: str) -> str:
    return table(("Metric", "Type", "Labels", "Meaning"), sorted(_rows_by_section()[section]))


def _problem_kinds() -> str:
    return "The kinds of `ostraka_problem` are " + ", ".join(f"`{kind.value}`" for kind in Kind) + "."


def _etcd_series() -> str:
    metrics = (*etcd_metrics.OF_KEYSPACE, *etcd_metrics.OF_REPLICA)
    return table(("Series", "Meaning"), [(f"`{metric.name}`", metric.help) for metric in metrics])


BLOCKS = (
    *(Block(f"{section}-metrics", PAGE, partial(_section, section)) for section in SECTIONS),
    Block("problem-kinds", PAGE, _problem_kinds),
    Block("etcd-metrics", PAGE, _etcd_series),
)
