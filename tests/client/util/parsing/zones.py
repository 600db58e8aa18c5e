"""Changes the local time zone temporarily."""

import os
import time


class Zone:
    """A context manager that sets the local time zone."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __enter__(self) -> None:
        self._before = os.environ.get("TZ")
        self._set(self._name)

    def __exit__(self, *_: object) -> None:
        self._set(self._before)

    def _set(self, name: str | None) -> None:
        if name is None:
            os.environ.pop("TZ", None)
        else:
            os.environ["TZ"] = name
        time.tzset()
