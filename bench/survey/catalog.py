"""The rows of the survey. A row is a function that prepares an operation, and times it once."""

import importlib
import pkgutil
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bench.survey.side import Side

FACTOR = 10
"""The large size of a row divided by its small size."""
CONSTANT = 1
LINEAR = FACTOR
"""With `CONSTANT`, the growth from the small to the large size that an operation's job requires."""
ETCD = "etcd"
"""The baseline of the rows that also run on etcd."""


class Setting(StrEnum):
    """The kind of cluster on which a row runs."""

    PLAIN = "plain"
    ETCD_API = "etcd-api"
    TLS = "tls"
    ACCESS_CONTROL = "access-control"
    ETCD = "etcd"


@dataclass(frozen=True, slots=True)
class Row:
    """One operation of the survey."""

    name: str
    """The names of the function's module and of the function, as in `keys.put_many`."""
    function: Callable[[Side, int], object]
    """Takes the side and the size. It may be a coroutine function."""
    small_size: int
    growth: int
    baseline: str
    """`ETCD`, the description of another way to do the same job on Ostraka, or ""."""
    setting: Setting
    needs_new_cluster: bool
    """Whether the row depends on all data of its cluster, or changes the cluster for later rows."""
    starts_processes: bool
    """Whether the timed part includes the start of a Python process, which the summary reports separately."""

    @property
    def group(self) -> str:
        """The name that the rows of one module share. They also share their clusters."""
        return self.name.partition(".")[0]

    @property
    def baseline_setting(self) -> Setting:
        return Setting.ETCD if self.baseline == ETCD else Setting.PLAIN


_ROWS: dict[str, Row] = {}
_PROCESS_GROUPS = ("commands", "starts")


def row[Function: Callable[[Side, int], object]](
    small_size: int, growth: int, baseline: str = "", *, on: Setting = Setting.PLAIN, new_cluster: bool = False
) -> Callable[[Function], Function]:
    """Return a decorator that adds a function to the survey. `Row` describes the arguments."""

    def register(function: Function) -> Function:
        group = function.__module__.rpartition(".")[2]
        name = f"{group}.{function.__name__.rstrip('_')}"
        _ROWS[name] = Row(name, function, small_size, growth, baseline, on, new_cluster, group in _PROCESS_GROUPS)
        return function

    return register


def rows() -> dict[str, Row]:
    """Return all rows by name, with those of a group next to each other."""
    for module in pkgutil.iter_modules([str(Path(__file__).with_name("rows"))]):
        importlib.import_module(f"bench.survey.rows.{module.name}")
    return {each.name: each for each in sorted(_ROWS.values(), key=lambda each: each.group)}
