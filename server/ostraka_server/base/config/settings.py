"""Reads and validates settings. A flag overrides an OSTRAKA_* variable, which overrides the TOML file.

A tree of frozen dataclasses declares the settings. A field of type `Annotated[type, About(meaning, ...)]` is a setting,
and a field whose type is a dataclass is a section. That one declaration yields the file's keys (`paxos.heartbeat_ms`),
the variables (`OSTRAKA_PAXOS_HEARTBEAT_MS`), the flags (`--paxos-heartbeat-ms`), the validation and the help text.
"""

import dataclasses
import difflib
import re
import tomllib
from collections.abc import Callable, Collection, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any, Final, Literal, get_args, get_origin, get_type_hints

from ostraka._util.parsing import words
from ostraka._util.parsing.decoding import decoded
from ostraka._util.parsing.durations import duration
from ostraka._util.parsing.numbers import size, whole_number
from ostraka._util.parsing.text import check_unquoted

ENV_PREFIX = "OSTRAKA_"

REMOVED: Final = {
    "rpc_engine": "delete it, because a node has only its built-in gRPC server",
    "listen_channelz": "delete it, and use the metrics or `ostraka top` to inspect the node's clients",
}
"""The settings that earlier releases had, each with the edit that replaces it."""

_UNITS = (
    "ms",
    "bytes",
    "entries",
    "rows",
    "keys",
    "calls",
    "streams",
    "rpcs",
    "connections",
    "operations",
    "replicas",
    "revisions",
    "metrics",
    "watches",
)
"""The units in the names of settings. If a name contains several, the first one in this list applies."""

# Read by the command line, not by a node.
_CLIENT_VARIABLES = frozenset(
    f"{ENV_PREFIX}{name}"
    for name in (
        "CONFIG",
        "ENDPOINTS",
        "TIMEOUT",
        "CA",
        "CERT",
        "KEY",
        "TOKEN",
        "TOKEN_FILE",
        "BALANCER",
        "STAY_IN_ZONE",
    )
)

# Kubernetes sets these in each pod of a namespace that has a Service named "ostraka...". No setting ends like them.
_SERVICE_LINK = re.compile(r"_(SERVICE_(HOST|PORT)(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)$")


class ConfigError(ValueError):
    """A setting is missing, unknown or invalid. The message names its source and the allowed values."""


@dataclasses.dataclass(frozen=True, slots=True)
class About:
    """The description of a setting and its valid values: `low..high` for an integer, or whatever `parse` accepts.

    `parse` receives the TOML value, or the text of a flag or variable. It raises ValueError if that is invalid.
    """

    meaning: str
    low: int = 1
    high: int = 2**40
    parse: Callable[[object], object] | None = None
    default: str = ""
    """Text to display instead of the default value, for example if the default is computed."""
    is_internal: bool = False
    """Whether the setting tunes the implementation. Only the manual lists it, and `ostraka serve --help` does not."""


@dataclasses.dataclass(frozen=True, slots=True)
class Setting:
    """One setting: its dotted key, type, description and default."""

    key: str
    type: Any
    about: About
    default: object
    required: bool

    @property
    def variable(self) -> str:
        """The environment variable, such as `OSTRAKA_PAXOS_HEARTBEAT_MS` for `paxos.heartbeat_ms`."""
        return variable_of(self.key)

    @property
    def flag(self) -> str:
        """The command-line flag, such as `--paxos-heartbeat-ms` for `paxos.heartbeat_ms`."""
        return flag_of(self.key)

    @property
    def choices(self) -> tuple[str, ...]:
        """The allowed values of a boolean or enumerated setting. Empty for any other setting."""
        if self.type is bool:
            return ("true", "false")
        return get_args(self.type) if get_origin(self.type) is Literal else ()

    @property
    def unit(self) -> str:
        """The unit that the setting's name contains, or an empty string."""
        name = self.key.rpartition(".")[2]
        return next((unit for unit in _UNITS if unit in name.split("_")), "")

    @property
    def default_text(self) -> str:
        """The default as a user would write it, or "required" if there is none."""
        if self.required:
            return "required"
        if self.about.default:
            return self.about.default
        return str(self.default).lower() if self.type is bool else str(self.default)


def variable_of(key: str) -> str:
    """Return the environment variable for a dotted key."""
    return ENV_PREFIX + key.replace(".", "_").upper()


def flag_of(key: str) -> str:
    """Return the command-line flag for a dotted key."""
    return "--" + re.sub(r"[._]", "-", key)


def settings_of(tree: type, prefix: str = "") -> dict[str, Setting]:
    """Return all settings in a tree of dataclasses by dotted key, in declaration order."""
    found: dict[str, Setting] = {}
    hints = get_type_hints(tree, include_extras=True)
    for field in dataclasses.fields(tree):
        hint = hints[field.name]
        key = prefix + field.name
        if get_origin(hint) is Annotated:
            of_type, about = get_args(hint)
            required = field.default is dataclasses.MISSING
            found[key] = Setting(key, of_type, about, field.default, required)
        else:
            found |= settings_of(hint, key + ".")
    return found


def read(tree: type, file: Path | None, environ: Mapping[str, str], flags: Mapping[str, str]) -> dict[str, Any]:
    """Return the values that the sources set, by dotted key. Later sources override earlier ones.

    `flags` are strings by dotted key. Raises ConfigError for an unreadable file, an unknown or removed setting,
    a value of the wrong type or out of range, and a required setting that no source sets.
    """
    settings = settings_of(tree)
    values: dict[str, Any] = {}
    table = {} if file is None else _load(file)
    _reject_removed(file, table, environ, flags)

    if file is not None:
        for key, raw in _flatten(table, settings, file):
            values[key] = _parse_value(settings[key], raw, f"{file}: {key}")
    for variable, key in _variables(environ, settings):
        values[key] = _parse_value(settings[key], environ[variable], variable)
    for key, text in flags.items():
        values[key] = _parse_value(settings[key], text, settings[key].flag)

    for setting in settings.values():
        if setting.required and setting.key not in values:
            where = f"in {file}" if file else "in a file named with --config"
            raise ConfigError(f"{setting.key} is required: set it {where}, as {setting.variable} or {setting.flag}")
    return values


def build(tree: type, values: Mapping[str, Any], prefix: str = "") -> Any:
    """Return an instance of `tree` with the given values, and defaults for all other settings."""
    given: dict[str, Any] = {}
    for field in dataclasses.fields(tree):
        key = prefix + field.name
        if key in values:
            given[field.name] = values[key]
        elif dataclasses.is_dataclass(field.default):
            given[field.name] = build(type(field.default), values, key + ".")
    return tree(**given)


def nearest(name: str, known: Collection[str]) -> str:
    """Return a suffix for an error message: the closest known name, or all known names if there are few."""
    close = difflib.get_close_matches(name, known, n=1, cutoff=0.6)
    if close:
        return f"; did you mean {close[0]}?"
    return f"; expected one of {', '.join(known)}" if len(known) < 10 else ""


def _load(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(decoded(file.read_bytes()))
    except OSError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}") from error
    except (ValueError, RecursionError) as error:  # Deeply nested lists raise RecursionError.
        raise ConfigError(f"{file} is not valid TOML: {error}") from error


def _reject_removed(
    file: Path | None, table: Collection[str], environ: Collection[str], flags: Collection[str]
) -> None:
    for key, edit in REMOVED.items():
        if key in table:
            raise ConfigError(f"{file}: {key} has been removed: {edit}")
        if variable_of(key) in environ:
            raise ConfigError(f"{variable_of(key)} has been removed: {edit}")
        if key in flags:
            raise ConfigError(f"{flag_of(key)} has been removed: {edit}")


def _flatten(
    table: Mapping[str, Any], settings: Mapping[str, Setting], file: Path, prefix: str = ""
) -> list[tuple[str, object]]:
    """Return the values of a TOML table by dotted key. Raises ConfigError for an unknown key."""
    sections = {key.rpartition(".")[0] for key in settings}
    found: list[tuple[str, object]] = []
    for name, raw in table.items():
        key = prefix + name
        if key in settings:
            found.append((key, raw))
        elif key in sections and isinstance(raw, dict):
            found += _flatten(raw, settings, file, key + ".")
        elif key in sections:
            raise ConfigError(f"{file}: {key} is a section: write [{key}]")
        else:
            raise ConfigError(f"{file}: unknown key {key}{nearest(key, settings)}")
    return found


def _variables(environ: Mapping[str, str], settings: Mapping[str, Setting]) -> list[tuple[str, str]]:
    """Return each variable that sets a setting, with that setting's key. Raises ConfigError for an unknown one."""
    known = {setting.variable: setting.key for setting in settings.values()}
    found = []
    for variable in environ:
        if variable in known:
            found.append((variable, known[variable]))
        elif variable.startswith(ENV_PREFIX) and not _is_foreign(variable):
            raise ConfigError(f"unknown environment variable {variable}{nearest(variable, known)}")
    return found


def _is_foreign(variable: str) -> bool:
    # Any other OSTRAKA_* variable is rejected, so that a misspelled setting is never silently ignored.
    return variable in _CLIENT_VARIABLES or _SERVICE_LINK.search(variable) is not None


def _parse_value(setting: Setting, raw: object, source: str) -> object:
    """Parse and validate a TOML value, or the text of a flag or variable."""
    about = setting.about
    try:
        if about.parse is not None:
            return about.parse(raw)
        if isinstance(raw, str):
            check_unquoted(raw)
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from error

    if setting.type is int:
        return _parse_integer(setting, raw, source)
    try:
        return words.boolean(str(raw)) if setting.type is bool else words.choice(str(raw), setting.choices)
    except ValueError as error:
        raise ConfigError(f"{source} {error}") from error


def _parse_integer(setting: Setting, raw: object, source: str) -> int:
    allowed = f"{source} must be an integer from {setting.about.low} to {setting.about.high}"
    number = raw
    if isinstance(raw, str):
        parse = _PARSERS_BY_UNIT.get(setting.unit, whole_number)
        try:
            number = parse(raw)
        except ValueError as error:
            raise ConfigError(f"{allowed}: {error}") from error
    elif isinstance(raw, float) and raw.is_integer():
        number = int(raw)

    # isinstance() would accept True as an int.
    if type(number) is not int or not setting.about.low <= number <= setting.about.high:
        raise ConfigError(f"{allowed}, not {number!r}")
    return number


def _milliseconds(text: str) -> int:
    unit = timedelta(milliseconds=1)
    length = duration(text, bare=unit)
    if length % unit:
        raise ValueError(f"{text!r} is not a whole number of milliseconds")
    return length // unit


_PARSERS_BY_UNIT: Final[Mapping[str, Callable[[str], int]]] = {"ms": _milliseconds, "bytes": size}
"""The parser for a string value, by the unit of the setting."""
