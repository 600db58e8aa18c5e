"""Draws the plots of docs/concepts/performance.md from the stored results. They are narrow enough for a phone."""

import io
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, LogLocator, NullLocator

from bench import unary, watches
from bench.comparison import ETCD, OSTRAKA, P50, RATE, Rounds, is_clear, number, ratios
from bench.data_size import ETCD_BATCHED
from bench.failover import PAUSE
from bench.sites import deployment_client, deployments
from scripts.results import Result, Results

WIDTH_INCHES = 5.2
BLUE = "#2166ac"
ORANGE = "#c85a10"
GREY = "#707070"
COLOURS = {OSTRAKA: BLUE, ETCD: ORANGE}

_STYLE = {
    "font.size": 11,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.axisbelow": True,
    "grid.color": "#dddddd",
    "legend.frameon": False,
    "svg.hashsalt": "ostraka",  # The same results yield the same file.
}
_DARK_THEME = "<style>@media (prefers-color-scheme: dark) { svg { filter: invert(0.88) hue-rotate(180deg) } }</style>"
"""A viewer that ignores this rule shows the plot on its own white background."""


@dataclass(frozen=True, slots=True)
class Plot:
    """A picture, and the parts whose results are the arguments of `draw`."""

    file: str
    description: str
    draw: Callable[..., Figure]
    parts: tuple[str, ...]


def write_all(results: Results, folder: Path) -> None:
    """Write each plot whose results are stored."""
    for plot in PLOTS:
        if all(part in results for part in plot.parts):
            svg = io.StringIO()
            with matplotlib.rc_context(_STYLE):  # type: ignore[arg-type]
                figure = plot.draw(*(results[part] for part in plot.parts))
                figure.savefig(svg, format="svg", metadata={"Date": None, "Creator": None})
            (folder / plot.file).write_text(svg.getvalue().replace("</svg>", f"{_DARK_THEME}\n</svg>"))


def _figure(title: str, height_inches: float) -> tuple[Figure, Axes]:
    figure = Figure(figsize=(WIDTH_INCHES, height_inches), layout="constrained")
    figure.suptitle(title, fontsize=12, fontweight="bold")
    return figure, figure.subplots()


def _rows(axes: Axes, groups: dict[str, dict[str, list[float]]]) -> list[tuple[int, str, list[float]]]:
    """Label the vertical axis with the groups and their rows. Return the position, name and values of each row."""
    rows = []
    labels = list[str]()
    for group, members in groups.items():
        labels.append(group)
        for name, values in members.items():
            rows.append((len(labels), name, values))
            labels.append(name)
    axes.set_yticks(range(len(labels)), labels)
    for label in axes.get_yticklabels():
        label.set_fontweight("bold" if label.get_text() in groups else "normal")
    axes.set_ylim(len(labels) - 0.3, -0.7)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    axes.grid(axis="x")
    return rows


def _paired_bars(axes: Axes, loads: dict[str, Rounds], figure: str) -> None:
    """Draw one figure of both systems for each load, as the labelled median and the range of the rounds."""
    for row, rounds in enumerate(loads.values()):
        for side, y in ((OSTRAKA, row - 0.21), (ETCD, row + 0.21)):
            values = rounds[side][figure]
            median = statistics.median(values)
            axes.barh(y, median, height=0.38, color=COLOURS[side], label=None if row else side)
            axes.plot((min(values), max(values)), (y, y), color="black", linewidth=1)
            axes.annotate(number(median), (max(values), y), (3, 0), textcoords="offset points", va="center", size=10)

    axes.set_yticks(range(len(loads)), list(loads))
    axes.set(xticks=[], xlim=(0, 1.35 * axes.dataLim.xmax), ylim=(len(loads) - 0.5, -0.5))
    axes.tick_params(axis="y", length=0)
    axes.spines["bottom"].set_visible(False)


def _deployments(result: Result) -> Figure:
    titles = {
        deployment_client.PUT_LATENCY: "Put latency in ms (lower is better)",
        deployment_client.ROTATING_GET: "Get in rotation, in ms (lower is better)",
        deployment_client.NEAREST_GET: "Get at the nearest node, in ms (lower is better)",
        RATE: f"Puts/s of {deployments.CALLERS} callers (higher is better)",
    }
    figure = Figure(figsize=(WIDTH_INCHES, 9.0), layout="constrained")
    for panel, (name, title) in zip(figure.subfigures(len(titles), squeeze=False).flat, titles.items(), strict=True):
        panel.suptitle(title, fontsize=12, fontweight="bold")
        for axes, distance in zip(panel.subplots(ncols=2, sharey=True), deployments.LINKS, strict=True):
            loads = {size: result.loads[deployments.load_name(distance, size)] for size in deployments.VALUE_BYTES}
            _paired_bars(axes, loads, name)
            axes.set_title(distance, loc="left", size=11)

    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=2)
    figure.supxlabel(
        "The delay is emulated. Each chart has its own scale.\nBars are medians. Lines span all rounds.", size=11
    )
    return figure


def _ratios(python: Result, single: Result, watched: Result) -> Figure:
    groups: dict[str, dict[str, list[float]]] = {}
    for load, rounds in python.loads.items():
        operation, _, shape = load.partition(", ")
        groups.setdefault(f"SDK, {shape}", {})[operation] = ratios(rounds)
    for side in (unary.ETCD_API, unary.NATIVE):
        groups[f"Go, {side}"] = {load: ratios(rounds, side) for load, rounds in single.loads.items()}
    groups["Watches"] = {
        "Event at the leader": ratios(watched.loads[watches.AT_LEADER], ETCD, OSTRAKA, P50),
        "Event at a follower": ratios(watched.loads[watches.AT_FOLLOWER], ETCD, OSTRAKA, P50),
        watches.FAN_OUT: ratios(watched.loads[watches.FAN_OUT]),
    }
    figure, axes = _figure("Ostraka's speed divided by etcd's", 8.6)
    rows = _rows(axes, groups)
    for y, _, values in rows:
        colour = GREY if not is_clear(values) else BLUE if values[0] > 1 else ORANGE
        axes.axhline(y, color="#f0f0f0", zorder=0)
        axes.plot((min(values), max(values)), (y, y), color=colour, linewidth=2)
        if is_clear(values):
            axes.plot(statistics.median(values), y, "o", color=colour)
    everything = [value for *_, values in rows for value in values if value]
    axes.axvline(1, color="black", linewidth=1, zorder=1)
    axes.set_xscale("log")
    axes.set_xlim(min(0.4, *everything) / 1.2, max(2.5, *everything) * 1.2)
    axes.xaxis.set_major_locator(LogLocator(base=2, numticks=8))
    axes.xaxis.set_minor_locator(NullLocator())
    axes.xaxis.set_major_formatter(lambda x, _: f"{x:g}" if x >= 1 else f"1/{1 / x:g}")
    axes.tick_params(axis="x", labeltop=True)
    legend = "Left of 1: etcd is faster. Right of 1: Ostraka is faster.\nBars span all rounds. Grey: unclear."
    figure.supxlabel(legend, size=11)
    return figure


def _data_size(result: Result) -> Figure:
    figure, axes = _figure("Puts per second as the data grows", 4.0)
    lines = (
        (OSTRAKA, "Ostraka, single puts that the SDK batches", BLUE, "o-"),
        (ETCD, "etcd, single puts", ORANGE, "s-"),
        (ETCD_BATCHED, "etcd, puts batched in transactions", ORANGE, "^--"),
    )
    for side, label, colour, style in lines:
        rounds = result.loads["growth"][side]
        axes.plot(rounds["keys"], rounds[RATE], style, color=colour, markersize=5, label=label)
    axes.set(xlabel="Keys stored", xlim=(0, None), ylim=(0, 1.08 * axes.dataLim.ymax))
    axes.xaxis.set_major_formatter(EngFormatter())
    axes.yaxis.set_major_formatter("{x:,.0f}")
    axes.locator_params(nbins=6)
    axes.grid()
    figure.legend(loc="outside lower left")
    return figure


def _failover(result: Result) -> Figure:
    figure, axes = _figure("Pause in writes when the leader fails", 2.9)
    groups = {fault: {side: each[PAUSE] for side, each in rounds.items()} for fault, rounds in result.loads.items()}
    for y, side, pauses in _rows(axes, groups):
        median = statistics.median(pauses)
        axes.barh(y, median, height=0.7, color=COLOURS[side], alpha=0.25)
        axes.plot(pauses, [y] * len(pauses), "o", color=COLOURS[side], markersize=5, clip_on=False)
        axes.annotate(f"{number(median)} s", (max(pauses), y), (8, 0), textcoords="offset points", va="center")
    axes.set(xlabel="Seconds", xlim=(0, 1.25 * axes.dataLim.xmax))
    figure.supxlabel("Dots are rounds. Bars and labels are medians.", size=11)
    return figure


PLOTS = (
    Plot("deployments.svg", "Latency and put rate across emulated zones and regions", _deployments, ("deployments",)),
    Plot("ratios.svg", "Ostraka's speed relative to etcd, by load", _ratios, ("python-clients", "unary", "watches")),
    Plot("data-size.svg", "The put rate against the number of keys", _data_size, ("data-size",)),
    Plot("failover.svg", "The pause in writes when the leader fails", _failover, ("failover",)),
)
