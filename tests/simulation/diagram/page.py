"""The SVG page: a heading with the command to reproduce the run, the legend, the diagram and the violation."""

import textwrap
from pathlib import Path
from xml.etree.ElementTree import Element

from tests.simulation.diagram import svg
from tests.simulation.diagram.recording import Recording
from tests.simulation.diagram.spacetime import SpaceTime
from tests.simulation.tier import Outcome

STYLE = Path(__file__).with_name("style.css").read_text()
WIDTH_MIN = 700.0
LINE = 17.0
EDGE = 20.0
KIND_WIDTH = 115.0
"""The width of an entry in the legend."""
INJECTIONS_MAX = 3
"""The heading lists only the last N injections."""


def draw(recording: Recording, outcome: Outcome, command: str) -> str:
    """Return the SVG document. It shows `command` as the way to reproduce the run."""
    diagram = SpaceTime(recording.view(_end(outcome)), range(1, outcome.plan.members + 1))
    width = max(diagram.width, WIDTH_MIN)
    root = svg.document(STYLE, f"Seed {outcome.plan.seed}")
    paper = svg.add(root, "rect", "paper")
    y = _head(root, outcome, command)
    y = _legend(root, y, diagram, width) + 3 * LINE
    diagram.draw(svg.add(root, "g", "diagram", transform=f"translate(0 {svg.number(y)})"))
    y = _violation(root, y + diagram.height + 6, diagram, outcome, width)
    svg.resize(root, paper, width, y + EDGE)
    return svg.serialize(root)


def _end(outcome: Outcome) -> float:
    """Return the time at which the diagram ends."""
    at = outcome.failure.at if outcome.failure else None
    return outcome.simulated_s if at is None else min(at, outcome.simulated_s)


def _head(root: Element, outcome: Outcome, command: str) -> float:
    """Draw the heading, and return the y coordinate of its end."""
    broken = f"{outcome.failure.invariant} broken" if outcome.failure else "Nothing broken"
    svg.write(root, EDGE, 30, f"{broken}: seed {outcome.plan.seed} after {_end(outcome):.3f} s", "heading")
    svg.write(root, EDGE, 30 + LINE, command, "command")
    plan = outcome.plan
    last = plan.injections[-INJECTIONS_MAX:]
    injections = [f"{each.number} {each.fault} at {each.at_s:.2f} s" for each in last]
    if len(plan.injections) > INJECTIONS_MAX:
        injections.insert(0, "...")
    text = f"Conditions: {', '.join(sorted(plan.lasting)) or 'none'}. Faults: {', '.join(injections) or 'none'}."
    svg.write(root, EDGE, 30 + 2 * LINE, text, "small")
    return 30 + 2 * LINE


def _legend(root: Element, y: float, diagram: SpaceTime, width: float) -> float:
    """Draw the legend, and return the y coordinate of its end."""
    x = width
    for name, css_class in (diagram.kinds | diagram.states).items():
        if x + KIND_WIDTH > width:
            x, y = EDGE, y + LINE
        svg.add(svg.add(root, "g", css_class), "path", d=svg.line(x, y - 4, x + 18, y - 4))
        svg.write(root, x + 23, y, name, "small")
        x += KIND_WIDTH
    return y


def _violation(root: Element, y: float, diagram: SpaceTime, outcome: Outcome, width: float) -> float:
    """Draw the violation, and return the y coordinate of its end."""
    if outcome.failure is None:
        return y
    text = f"{outcome.failure.invariant}: {outcome.failure.detail.strip().splitlines()[-1]}"
    lines = textwrap.wrap(text, int((width - 2 * EDGE) / 7))
    group = svg.add(root, "g", "violation")
    svg.add(group, "path", "violation-line", d=svg.line(EDGE, y, diagram.right, y))
    box = {"x": EDGE, "y": y + 8, "width": width - 2 * EDGE, "height": LINE * len(lines) + 12, "rx": 4}
    svg.add(group, "rect", "violation-box", **box)
    for place, line in enumerate(lines):
        svg.write(group, EDGE + 12, y + 25 + place * LINE, line, "violation-text")
    if diagram.last_x is not None:
        svg.add(group, "circle", "culprit", cx=diagram.last_x, cy=y, r=9)
    return y + 20 + LINE * len(lines)
