"""What a configuration file, a variable or a flag can set of a node."""

from collections.abc import Iterable
from typing import Any

from ostraka_server.base.config.settings import Setting
from tests.compatibility.comparison import HIGHEST, LOWEST, NEEDED, Offer


def described(settings: Iterable[Setting]) -> Offer:
    """Every key, and which ones a node has to be given."""
    keys = {setting.key: setting for setting in settings}
    needed = {"a node": {NEEDED: [key for key, setting in keys.items() if setting.required]}}
    return needed | {key: _setting(setting) for key, setting in keys.items()}


def _setting(setting: Setting) -> dict[str, Any]:
    about = {"default": setting.default_text, "variable": setting.variable, "flag": setting.flag}
    if setting.choices:
        return about | {"choices": list(setting.choices)}
    if setting.type is int:
        return about | {LOWEST: setting.about.low, HIGHEST: setting.about.high}
    return about | {"type": "text"}
