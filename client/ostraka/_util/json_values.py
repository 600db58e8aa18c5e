"""Parses stored values as JSON."""

import json
from typing import Any


def parse_json(document: str | bytes) -> Any:
    """Parse a document like `json.loads`. Raises ValueError, also if the document is nested too deeply."""
    try:
        return json.loads(document)
    except RecursionError:
        raise ValueError("the JSON value is nested too deeply to be parsed: use `value` for its bytes") from None
