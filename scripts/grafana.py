"""Builds Grafana panels and dashboards in a uniform style: colored statistics, and graphs with alert thresholds."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from string import ascii_uppercase

from grafana_foundation_sdk.builders import common as look
from grafana_foundation_sdk.builders import stat, statetimeline, timeseries
from grafana_foundation_sdk.builders.dashboard import (
    Dashboard,
    DatasourceVariable,
    FieldColor,
    QueryVariable,
    Row,
    ThresholdsConfig,
)
from grafana_foundation_sdk.builders.prometheus import Dataquery
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import common as looks
from grafana_foundation_sdk.models import dashboard as models

SOURCE = models.DataSourceRef("prometheus", "${datasource}")
COLUMNS = 24
"""The width of Grafana's layout grid."""
NUMBER_HEIGHT = 4
GRAPH_HEIGHT = 8
FILL_PERCENT = 10
GREY = "#6e7077"
ALL = models.VariableOption(selected=True, text="All", value="$__all")


@dataclass(frozen=True, slots=True)
class Number:
    """The latest value of a query."""

    title: str
    about: str
    promql: str
    unit: str
    colors: Mapping[float, str]
    """Background colors by threshold. The first color also applies below its threshold."""
    absent: str
    """The text shown on a grey background if the query has no result."""

    def build(self, width: int) -> stat.Panel:
        """Return the panel, `width` grid columns wide."""
        shown = models.ValueMappingResult(text=self.absent, color=GREY)
        nothing = models.DashboardSpecialValueMapOptions(models.SpecialValueMatch.NULL_AND_NAN, shown)
        return (
            stat.Panel()
            .title(self.title)
            .description(self.about)
            .datasource(SOURCE)
            .height(NUMBER_HEIGHT)
            .span(width)
            .unit(self.unit)
            .mappings([models.SpecialValueMap(nothing)])
            .thresholds(_thresholds(self.colors))
            .color_scheme(FieldColor().mode(models.FieldColorModeId.THRESHOLDS))
            .color_mode(looks.BigValueColorMode.BACKGROUND)
            .graph_mode(looks.BigValueGraphMode.NONE)
            .reduce_options(look.ReduceDataOptions().calcs(["lastNotNull"]))
            .targets([target.instant() for target in _targets({self.title: self.promql})])
        )


@dataclass(frozen=True, slots=True)
class Graph:
    """A time series graph."""

    title: str
    about: str
    queries: Mapping[str, str]
    """PromQL queries by legend. `{{label}}` in a legend is replaced with the label's value."""
    unit: str
    alert: float | None = None
    """The alert threshold, drawn as a dashed line."""

    def build(self, width: int) -> timeseries.Panel:
        """Return the panel, `width` grid columns wide."""
        panel = (
            timeseries.Panel()
            .title(self.title)
            .description(self.about)
            .datasource(SOURCE)
            .height(GRAPH_HEIGHT)
            .span(width)
            .unit(self.unit)
            .min(0)
            .fill_opacity(FILL_PERCENT)
            .show_points(looks.VisibilityMode.NEVER)
            .color_scheme(FieldColor().mode(models.FieldColorModeId.PALETTE_CLASSIC))
            .legend(_legend(shown=True))
            .tooltip(look.VizTooltipOptions().mode(looks.TooltipDisplayMode.MULTI).sort(looks.SortOrder.DESCENDING))
            .targets([target.range() for target in _targets(self.queries)])
        )
        if self.alert is None:
            return panel
        dashed = look.GraphThresholdsStyleConfig().mode(looks.GraphTresholdsStyleMode.DASHED)
        return panel.thresholds(_thresholds({0: "transparent", self.alert: "red"})).thresholds_style(dashed)


@dataclass(frozen=True, slots=True)
class Periods:
    """A timeline with a red bar for each period in which a series exists."""

    title: str
    about: str
    queries: Mapping[str, str]
    absent: str

    def build(self, width: int) -> statetimeline.Panel:
        """Return the panel, `width` grid columns wide."""
        return (
            statetimeline.Panel()
            .title(self.title)
            .description(self.about)
            .datasource(SOURCE)
            .height(GRAPH_HEIGHT)
            .span(width)
            .no_value(self.absent)
            .thresholds(_thresholds({0: "red"}))
            .color_scheme(FieldColor().mode(models.FieldColorModeId.THRESHOLDS))
            .show_value(looks.VisibilityMode.NEVER)
            .legend(_legend(shown=False))
            .targets([target.range() for target in _targets(self.queries)])
        )


type Line = Sequence[Number | Graph | Periods]
"""Panels that share the width of the page."""


def variable(name: str, shown: str, label: str, series: str) -> QueryVariable:
    """Return the variable `$name`, titled `shown`, which selects a value of `label` in `series`."""
    query: dict[str, object] = {"query": f"label_values({series}, {label})", "refId": name}
    made = QueryVariable(name).label(shown).datasource(SOURCE).query(query)
    return made.refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED).sort(models.VariableSort.NUMERICAL_ASC)


def to_json(title: str, about: str, variables: Sequence[QueryVariable], rows: Mapping[str, Sequence[Line]]) -> str:
    """Return a dashboard in Grafana's JSON format. `rows` maps each row's title to its panels."""
    dashboard = (
        Dashboard(title)
        .uid(title.lower())
        .description(about)
        .tags([title.lower()])
        .time("now-1h", "now")
        .refresh("30s")
        .tooltip(models.DashboardCursorSync.CROSSHAIR)
        .variables([DatasourceVariable("datasource").label("Prometheus").type("prometheus"), *variables])
    )
    for name, lines in rows.items():
        dashboard.with_row(Row(name))
        for line in lines:
            for panel in line:
                dashboard.with_panel(panel.build(COLUMNS // len(line)))
    built = dashboard.build()
    for number, each in enumerate(built.panels or (), 1):
        each.id_val = number
    return json.dumps(built, cls=JSONEncoder, indent=2, sort_keys=True) + "\n"


def _targets(queries: Mapping[str, str]) -> list[Dataquery]:
    return [
        Dataquery().ref_id(letter).expr(promql).legend_format(legend)
        for letter, (legend, promql) in zip(ascii_uppercase, queries.items(), strict=False)
    ]


def _legend(*, shown: bool) -> look.VizLegendOptions:
    options = look.VizLegendOptions().show_legend(shown).display_mode(looks.LegendDisplayMode.LIST)
    return options.placement(looks.LegendPlacement.BOTTOM)


def _thresholds(colors: Mapping[float, str]) -> ThresholdsConfig:
    """Convert colors to thresholds. Grafana requires the first step to have no value."""
    steps = [models.Threshold(value, color) for value, color in colors.items()]
    steps[0].value = None
    return ThresholdsConfig().steps(steps)
