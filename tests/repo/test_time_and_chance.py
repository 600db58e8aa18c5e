"""Time comes from the injected Clock and randomness from the injected Random, so that simulations are deterministic.

Ruff bans functions such as `asyncio.sleep` by name. This test covers what it cannot see: methods and keyword arguments.
"""

import ast
from collections.abc import Iterator

import pytest

from tests.repo import sources

CLOCK = sources.ROOT / "client" / "ostraka" / "_util" / "clock.py"
# The supervisor of `ostraka lock` is a program of its own, which uses only the standard library.
SUPERVISOR = sources.ROOT / "cli" / "ostraka_cli" / "common" / "process" / "subreaper.py"
SIMULATED = [path for path in sources.python_files(*sources.SHIPPED) if path not in (CLOCK, SUPERVISOR)]
# The names in `random` that do not use the global generator.
INJECTED = {"random.Random", "random.SystemRandom"}


def _offences(tree: ast.AST) -> Iterator[str]:
    for module in sources.imports(tree):
        if module == "time" or module.startswith("time."):
            yield "imports time"
        if module.startswith("random.") and module not in INJECTED:
            yield f"imports {module}, which uses the global generator"
    random_module = "random" if _imports_whole(tree, "random") else None  # Otherwise it names a variable.
    for call in sources.calls(tree):
        function = sources.dotted(call.func)
        if function.endswith((".time", ".call_later")):
            yield f"calls {function}() in line {call.lineno}"
        elif function.partition(".")[0] == random_module and function not in INJECTED:
            yield f"calls {function}(), which uses the global generator, in line {call.lineno}"
        elif function == "asyncio.get_event_loop":
            yield f"calls {function}(), which may create a loop, in line {call.lineno}"
        elif function == "asyncio.wait" and any(keyword.arg == "timeout" for keyword in call.keywords):
            yield f"gives {function}() a timeout on the event loop's clock in line {call.lineno}"


def _imports_whole(tree: ast.AST, module: str) -> bool:
    imports = (node for node in ast.walk(tree) if isinstance(node, ast.Import))
    return any(alias.name == module for node in imports for alias in node.names)


@pytest.mark.deep
def test_the_product_uses_only_the_injected_clock_and_random_source() -> None:
    sources.check_each(SIMULATED, lambda path: _offences(sources.parsed(path)))


@pytest.mark.parametrize(
    "line",
    [
        "loop.time()",
        "asyncio.get_running_loop().time()",
        "self._loop.call_later(1, f)",
        "import time",
        "from time import perf_counter",
        "import random; random.random()",
        "from random import choice",
        "asyncio.get_event_loop()",
        "await asyncio.wait(tasks, timeout=1)",
    ],
)
def test_violation_is_detected(line: str) -> None:
    assert len(list(_offences(ast.parse(line, mode="exec")))) >= 1


@pytest.mark.parametrize(
    "line",
    [
        "clock.now()",
        "rng = random.Random(seed)",
        "def f(random: Random): random.choice(x)",
        "await asyncio.wait(tasks)",
        "clock.sleep(1)",
    ],
)
def test_injected_clock_and_random_source_are_allowed(line: str) -> None:
    assert list(_offences(ast.parse(line))) == []
