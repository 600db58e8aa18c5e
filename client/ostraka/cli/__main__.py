"""Makes `python -m ostraka.cli` equivalent to `ostraka`."""

from __future__ import annotations

from ostraka.cli import main

main()
