"""Repeats a run in a process with another string hash seed, to check that only the run's seed determines it."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[4]


def digest_in_subprocess(module: str, run: int | str, hash_seed: str) -> str:
    """Return the result of `module.digest(run)` in a new process."""
    environment = os.environ | {
        "PYTHONHASHSEED": hash_seed,
        "PYTHONPATH": os.pathsep.join(str(ROOT / part) for part in ("client", "server", "")),
    }
    script = f"from {module} import digest; import sys; sys.stdout.write(digest({run!r}))"
    done = subprocess.run(
        [sys.executable, "-c", script], env=environment, cwd=ROOT, capture_output=True, text=True, check=True
    )
    return done.stdout
