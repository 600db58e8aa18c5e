"""The values on which nodes must agree are equal in separate processes with different hash seeds."""

import json
import os
import subprocess
import sys

import pytest

from tests.repo.sources import ROOT
from tests.tiers import quick_and_deep


def digests_with(hash_seed: int) -> dict[str, str]:
    command = [sys.executable, "-m", "tests.server.agreed_values"]
    environment = os.environ | {"PYTHONHASHSEED": str(hash_seed)}
    return json.loads(subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.deep
@pytest.mark.parametrize("hash_seeds", quick_and_deep([range(1, 3)], [range(3, 9)]), ids=str)
def test_no_agreed_value_depends_on_the_hash_seed(hash_seeds: range) -> None:
    first, *others = map(digests_with, hash_seeds)
    for other in others:
        assert [name for name in first if first[name] != other[name]] == ["hash_seed"]
