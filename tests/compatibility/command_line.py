"""What a script can name of the command line: commands, arguments, options, exit codes."""

from collections.abc import Iterator, Mapping
from typing import Any

import click

from ostraka_cli.app import ostraka
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.session import Session
from tests.compatibility.comparison import HIGHEST, LOWEST, NEEDED, Offer


def offered() -> Offer:
    """Of `ostraka`."""
    return described(ostraka, Session()) | {f"exit code {code.value}": {"means": code.name} for code in Exit}


def described(command: click.Command, session: object) -> Offer:
    """A command with those below it; `session` has what holds where a global option is not given."""
    name = str(command.name)
    context = command.make_context(name, [], resilient_parsing=True)
    return dict(_command(command.to_info_dict(context), name, session))


def _command(command: Mapping[str, Any], path: str, session: object) -> Iterator[tuple[str, dict[str, Any]]]:
    arguments = [each for each in command["params"] if each["param_type_name"] == "argument"]
    options = [each for each in command["params"] if each["param_type_name"] == "option"]
    named = {f"argument {position}": about for position, about in enumerate(arguments, 1)}
    named |= {name: about for about in options for name in (*about["opts"], *about["secondary_opts"])}
    yield path, {NEEDED: [name for name, about in named.items() if about["required"]]}
    for name, about in named.items():
        yield f"{path} {name}", _parameter(name, about, session)
    for name, below in command.get("commands", {}).items():
        yield from _command(below, f"{path} {name}", session)


def _parameter(name: str, about: Mapping[str, Any], session: object) -> dict[str, Any]:
    if about.get("is_flag"):
        return {"type": "flag" if name in about["opts"] else "flag that is taken back"}
    kind = about["type"]
    default = about["default"] if about["default"] is not None else getattr(session, about["name"], None)
    described = {
        "type": "path" if kind["name"] in ("filename", "file", "directory") else kind["name"].removesuffix(" range"),
        "default": None if default is None else str(default),
        "values": "any number" if about["multiple"] or about["nargs"] < 0 else about["nargs"],
    }
    if about["envvar"]:
        described["variable"] = about["envvar"]
    if "choices" in kind:
        described["choices"] = list(kind["choices"])
    if described["type"] in ("integer", "float"):
        described |= {LOWEST: kind.get("min"), HIGHEST: kind.get("max")}
    return described
