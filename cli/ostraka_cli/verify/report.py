"""The HTML report: one page without scripts or external resources."""

from collections.abc import Iterable, Iterator, Sequence
from html import escape
from importlib.resources import files
from math import log10
from typing import Final, NamedTuple

from ostraka._util.phrases import duration
from ostraka._util.unix_time import datetime_of
from ostraka_cli.verify.checks import Violation
from ostraka_cli.verify.summary import COLUMNS, Summary, times_of
from ostraka_cli.verify.timeline import Event, Timeline

_LATENCIES: Final = ("0.1 ms", "1 ms", "10 ms", "100 ms", "1 s", "10 s")
"""The labels of the logarithmic axis, from its bottom to its top."""
_TICKS_S: Final = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 21_600, 43_200, 86_400, 604_800)
_SOURCES: Final = {"fault": "Injected fault", "cluster": "Cluster event", "verifier": "Verifier"}


class _Mark(NamedTuple):
    """A vertical line in the chart, for an event or a violation. `kind` is its CSS class."""

    at: float
    kind: str
    text: str


class _TableRow(NamedTuple):
    """A row of a table. `kind` is its CSS class."""

    cells: Sequence[str]
    kind: str = ""


class _Bars(NamedTuple):
    """The SVG elements of the chart's three series."""

    slowest: list[str]
    median: list[str]
    errors: list[str]


def page(summary: Summary, timeline: Timeline, events: Iterable[Event], started_ms: int) -> str:
    """Return the report of a run that began at the Unix time `started_ms`."""
    events = sorted(events)
    span_s = max([len(timeline.intervals) * timeline.interval_s, *(event.at for event in events)])
    started = datetime_of(started_ms)
    verdicts = [_TableRow(line.cells(), kind=line.result.replace(" ", "-")) for line in summary.lines]
    parts = [
        '<!doctype html><html lang="en"><meta charset="utf-8">',
        '<meta name="viewport" content="width=device-width, initial-scale=1"><link rel="icon" href="data:,">',
        f"<title>ostraka verify: {summary.result}</title>",
        f"<style>{files('ostraka_cli.verify').joinpath('report.css').read_text('utf-8')}</style>",
        f"<h1>ostraka verify <small>{started:%Y-%m-%d %H:%M:%S} UTC, {duration(round(span_s))}</small></h1>",
        *_paragraphs([summary.subject.sentence()] if summary.subject else ()),
        f'<div id="verdict" class="{summary.result}"><strong>{escape(summary.headline)}</strong>',
        *_paragraphs(summary.doubts),
        "</div>",
        *_table("guarantees", COLUMNS, verdicts),
        *_paragraphs(summary.notes, "quiet"),
    ]
    for title, violation in summary.violations.items():
        parts += _violation(title, violation)

    parts.append("<h2>Timeline</h2>")
    parts += _chart(timeline, events, summary.violations.values(), span_s)
    if timeline.errors:
        tallies = sorted(timeline.errors.items())
        rows = [_TableRow([name, f"{tally.total:,}", tally.last_message]) for name, tally in tallies]
        parts += ["<h2>Errors</h2>", *_table("errors", ("Error", "Count", "Last message"), rows)]
    if events:
        rows = [_TableRow([f"{event.at:.1f} s", _SOURCES[event.source], event.text], event.source) for event in events]
        parts += ["<h2>Events</h2>", *_table("events", ("Time", "Source", "Event"), rows)]

    parts.append("</html>\n")
    return "\n".join(parts)


def _paragraphs(texts: Iterable[str], kind: str = "") -> list[str]:
    return [f'<p class="{kind}">{escape(text)}</p>' for text in texts]


def _table(name: str, columns: Sequence[str], rows: Iterable[_TableRow]) -> Iterator[str]:
    yield f'<table id="{name}"><tr>' + "".join(f"<th>{column}</th>" for column in columns) + "</tr>"
    for row in rows:
        yield f'<tr class="{row.kind}">' + "".join(f"<td>{escape(cell)}</td>" for cell in row.cells) + "</tr>"
    yield "</table>"


def _violation(title: str, violation: Violation) -> Iterator[str]:
    """Draw each operation as a bar. Distances show the order of the starts and ends, not durations."""
    times = sorted({time for row in violation.rows for time in (row.start, row.end) if time is not None})
    yield f'<h2>Violation: {title}</h2><section class="violation">'
    yield from _paragraphs(violation.reasons)
    for row in violation.rows:
        first = times.index(row.start)
        last = len(times) if row.end is None else times.index(row.end)
        place = f"margin-left:{first / len(times):.1%};width:{(last - first) / len(times):.1%}"
        classes = "operation culprit" if row.is_culprit else "operation"
        period = " to ".join(dict.fromkeys(times_of(row)))  # An event has only one time.
        yield f'<div class="{classes}"><code>{escape(row.text)}</code>'
        yield f'<div><i style="{place}"></i></div><small>{period}</small></div>'
    yield '<p class="quiet">The bars show the order of requests and responses. Times are seconds of the run.</p>'
    yield "</section>"


def _chart(timeline: Timeline, events: Sequence[Event], violations: Iterable[Violation], span_s: float) -> list[str]:
    """Return the lines of the figure that shows the latency, the errors and the events over `span_s` seconds."""
    slowest, median, errors = _bars(timeline, span_s)

    marks = [_Mark(event.at, event.source, event.text) for event in events]
    for violation in violations:
        last_start = max(row.start for row in violation.rows)
        marks.append(_Mark(last_start, "violated", violation.reasons[0]))
    lines = "".join(_line(mark, span_s) for mark in marks)

    levels = "".join(
        f'<b style="bottom:{index / (len(_LATENCIES) - 1):.0%}"><span>{label}</span></b>'
        for index, label in enumerate(_LATENCIES)
    )
    legend = {"median": "Median latency", "slowest": "Slowest operation", "errors": "Errors"}
    legend |= {mark.kind: _SOURCES.get(mark.kind, "Violation") for mark in marks}
    return [
        '<figure><figcaption class="quiet">',
        *(f'<span><i class="{kind}"></i>{label}</span>' for kind, label in legend.items()),
        f'</figcaption><div id="chart"><div id="latency">{levels}<svg role="img" aria-label="Latency over time">',
        f'<g class="slowest">{"".join(slowest)}</g><g class="median">{"".join(median)}</g></svg></div>',
        f'<div class="strip"><span>Errors</span><svg role="img" aria-label="Errors" class="errors">{"".join(errors)}',
        f'</svg></div><div class="strip"><span>Events</span></div>{lines}<div id="axis">{_ticks(span_s)}</div></div>',
        f'<p class="quiet">Each bar covers {timeline.interval_s:g} s. Where there is none, no operation succeeded.</p>',
        "</figure>",
    ]


def _bars(timeline: Timeline, span_s: float) -> _Bars:
    """Draw up to three bars for each interval. A bar extends from its `y` to the bottom."""
    width = timeline.interval_s / span_s
    errors_max = max(interval.errors for interval in timeline.intervals)
    bars = _Bars(slowest=[], median=[], errors=[])
    for index, interval in enumerate(timeline.intervals):
        box = f'<rect x="{index * width:.3%}" width="{width:.3%}"'
        longest_s = interval.latency_s(quantile=1)
        median_s = interval.latency_s(quantile=0.5)
        if longest_s and median_s:
            bars.slowest.append(f'{box} y="{_depth(longest_s):.1%}" height="100%"/>')
            bars.median.append(f'{box} y="{_depth(median_s):.1%}" height="100%"/>')
        if interval.errors:
            top = 0.9 * (1 - interval.errors / errors_max)  # Even a single error gets 10 % of the height.
            bars.errors.append(f'{box} y="{top:.1%}" height="100%"/>')
    return bars


def _line(mark: _Mark, span_s: float) -> str:
    """Draw a mark. Only violations and faults have a label, which for a fault is its verb."""
    label = ""
    if mark.kind == "violated":
        label = "Violation"
    elif mark.kind == "fault":
        label = escape(mark.text.split()[0])
    left = min(1, max(0, mark.at / span_s))
    return f'<i class="{mark.kind}" style="left:{left:.2%}" title="{mark.at:.1f} s: {escape(mark.text)}">{label}</i>'


def _ticks(span_s: float) -> str:
    """Draw the labels of the time axis, of which there are at most seven."""
    tick_s = next((step_s for step_s in _TICKS_S if span_s / step_s < 7), _TICKS_S[-1])
    if tick_s >= 3600:
        unit, unit_s = "h", 3600
    elif tick_s >= 60:
        unit, unit_s = "min", 60
    else:
        unit, unit_s = "s", 1
    times = range(0, int(span_s), tick_s)
    return "".join(f'<span style="left:{at / span_s:.2%}">{at // unit_s} {unit}</span>' for at in times)


def _depth(latency_s: float) -> float:
    """Return the distance of a latency from the top of the axis, as a fraction of its length."""
    decades_below_top = 1 - log10(latency_s)  # The top of the axis is 10 s.
    decades = len(_LATENCIES) - 1
    return min(0.99, max(0.0, decades_below_top / decades))  # The bar of the shortest latency stays visible.
