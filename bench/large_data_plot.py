"""Plots the results of `bench.large_data`: the put rate against the number of keys that are already stored."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from bench.plot import BLUE, GREY, ORANGE


def write(figures: Mapping[str, Any], path: Path) -> None:
    """Write the plot in the format of the file's extension. Each rate is shown in the middle of its stage."""
    figure = Figure(figsize=(7, 3.4), layout="constrained")
    axes = figure.subplots()
    for name, label, colour in (
        ("indexed", "Ostraka 0.4 (indexed layout)", BLUE),
        ("inline", "Ostraka 0.3 (inline layout)", ORANGE),
        ("etcd", f"etcd {figures.get('etcd, version')}, Go client", GREY),
    ):
        if f"{name}, keys" in figures:
            middles = [(first + last) / 2 for first, last in pairwise([0, *figures[f"{name}, keys"]])]
            axes.plot(middles, figures[f"{name}, puts/s"], "o-", markersize=4, color=colour, label=label)
    title = f"Puts of new random keys with {figures['value bytes']:,}-byte values. Higher is better."
    axes.set_title(title, fontsize=11)
    axes.set(xlabel="keys in the shard", ylabel="puts/s", xlim=(0, figures["keys"]), ylim=(0, None))
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter("{x:,.0f}")
    axes.grid(alpha=0.3)
    axes.legend(fontsize=9)
    figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)
