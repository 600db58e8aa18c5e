"""Plots the results of `bench.scale_out`: the work of the busiest node, and the CPU use."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.plot import BLUE, GREY, ORANGE

COLOURS = (BLUE, ORANGE, "#228833")
BAR_WIDTH = 0.7


def write(sizes: Sequence[int], work: Sequence[str], figures: Mapping[str, Sequence[float]], path: Path) -> None:
    """Write the plot in the format of the file's extension. Each figure has one value for each of the `sizes`."""
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    figure.suptitle("The same load on 3, 6 and 9 nodes that share one machine. Lower is better.", fontsize=11)
    work_axes, cpu_axes = figure.subplots(1, 2)
    _work(work_axes, sizes, work, figures)
    _cpu(cpu_axes, sizes, figures)
    for axes in (work_axes, cpu_axes):
        axes.set(xlabel="nodes", xticks=sizes, axisbelow=True)
        axes.yaxis.set_major_formatter("{x:.0%}")
        axes.grid(axis="y", alpha=0.3)
        axes.legend(fontsize=8)
    figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)


def _work(axes: Axes, sizes: Sequence[int], work: Sequence[str], figures: Mapping[str, Sequence[float]]) -> None:
    for offset, name, colour in zip((-BAR_WIDTH, 0, BAR_WIDTH), work, COLOURS, strict=True):
        axes.bar([size + offset for size in sizes], figures[f"{name}, relative"], BAR_WIDTH, color=colour, label=name)
    left, right = ([size + side * 1.8 * BAR_WIDTH for size in sizes] for side in (-1, 1))
    axes.hlines(figures["ideal"], left, right, colors="black", linestyles="dashed", label="ideal: 3/N")
    axes.set(title="Work per put of the busiest node", ylabel="relative to 3 nodes")


def _cpu(axes: Axes, sizes: Sequence[int], figures: Mapping[str, Sequence[float]]) -> None:
    for nodes, label, colour in (("total", "all nodes", GREY), ("busiest", "busiest node", BLUE)):
        axes.plot(sizes, figures[f"puts, {nodes}"], "o-", color=colour, label=f"{label}, puts")
        axes.plot(sizes, figures[f"idle, {nodes}"], "o:", color=colour, label=f"{label}, idle")
    axes.set(title="CPU use", ylabel="share of one core", ylim=(0, None))
