"""The table and the plot with which a trial ends: what each candidate sends, and the tokens that it needs."""

from __future__ import annotations

import math
import textwrap

import jinja2
from rich.table import Column, Table
from rich.text import Text

from orchestrator.planning.trial.results import Compared, Results, Trained
from orchestrator.telemetry.format.text import size

LEFT = 64
RIGHT = 740
TOP = 80
BOTTOM = 330
COLOURS = ("#222222", "#d55e00", "#0072b2", "#009e73", "#cc79a7", "#e69f00", "#56b4e9")
_PLOT = """\
<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 780 {{ height }}" font-family="sans-serif" font-size="12">
<rect width="780" height="{{ height }}" fill="white"/>
{% for line in title %}
<text x="16" y="{{ 8 + 18 * loop.index }}" font-size="14">{{ line }}</text>
{% endfor %}
{% for factor in factor_ticks %}
<path d="M{{ left }} {{ y(factor) }}H{{ right }}" stroke="#e5e5e5"/>
<text x="{{ left - 6 }}" y="{{ y(factor) + 4 }}" text-anchor="end">{{ "%g" % factor }}</text>
{% endfor %}
{% for sent in byte_ticks %}
<path d="M{{ x(sent) }} {{ top }}V{{ bottom }}" stroke="#e5e5e5"/>
<text x="{{ x(sent) }}" y="{{ bottom + 18 }}" text-anchor="middle">{{ size(sent) }}</text>
{% endfor %}
<text x="{{ (left + right) // 2 }}" y="{{ bottom + 38 }}" text-anchor="middle">bytes per token, at the run's size</text>
<text transform="translate(18 {{ (top + bottom) // 2 }}) rotate(-90)" text-anchor="middle">
tokens for the control's loss</text>
{% for legend, sent, factor in points %}
{% set colour = colours[loop.index0 % colours|length] %}
{% if factor %}
<path d="M{{ x(sent) }} {{ y(factor.low) }}V{{ y(factor.high) }}" stroke="{{ colour }}" stroke-width="2"/>
<circle cx="{{ x(sent) }}" cy="{{ y(factor.value) }}" r="4" fill="{{ colour }}"/>
<text x="{{ x(sent) + 8 }}" y="{{ y(factor.value) - 4 }}" fill="{{ colour }}">{{ loop.index }}</text>
{% endif %}
<text x="{{ left }}" y="{{ bottom + 46 + 18 * loop.index }}" fill="{{ colour }}">{{ loop.index }}. {{ legend }}</text>
{% endfor %}
</svg>
"""


def comparison_table(results: Results) -> Table:
    """Return a row for the control, and one for each candidate."""
    name = Column("candidate", overflow="fold")
    tokens = Column("tokens for the\ncontrol's loss", no_wrap=True)
    table = Table(
        name,
        "bytes\nper token",
        "rate",
        "loss",
        tokens,
        Column("effective\nsize", max_width=14),
        box=None,
        pad_edge=False,
    )
    for row in results.compared:
        loss = "diverged" if row.whole.loss is None else f"{row.whole.loss:.3f}"
        worth = "" if row is results.compared[0] else worth_with_range(results, row.whole)
        rate = f"{row.optimizer['lr']:.2g}"
        table.add_row(Text(row.label), size(row.bytes_per_token), rate, loss, _factor_text(results, row), worth)
    return table


def _factor_text(results: Results, row: Compared) -> str:
    factor = results.token_factor(row.whole)
    if factor is None:
        return "not judged"
    return f"× {factor.value:.2f}" if row is results.compared[0] else f"× {factor}"


def comparison_plot(results: Results) -> str:
    """Return an SVG of each token factor, with its range of chance, over the bytes of a token."""
    points = [
        (
            f"{textwrap.shorten(row.label, 90)}: {_factor_text(results, row)}",
            row.bytes_per_token,
            results.token_factor(row.whole),
        )
        for row in results.compared
    ]
    ends = [end for _, _, factor in points if factor for end in (factor.low, factor.high)] or [1.0]
    tick = next((step for step in (0.05, 0.1, 0.2, 0.5, 1, 2, 5, 20) if max(ends) - min(ends) < 7 * step), 200)
    factor_ticks = [tick * number for number in range(math.floor(min(ends) / tick), math.floor(max(ends) / tick) + 2)]
    byte_ticks = _round_numbers(min(sent for _, sent, _ in points), max(sent for _, sent, _ in points))
    template = jinja2.Environment(autoescape=True, trim_blocks=True).from_string(_PLOT)
    return template.render(
        title=textwrap.wrap(results.sentence, 100),
        points=points,
        factor_ticks=factor_ticks,
        byte_ticks=byte_ticks,
        x=lambda sent: round(LEFT + (RIGHT - LEFT) * math.log(sent / byte_ticks[0], byte_ticks[-1] / byte_ticks[0])),
        y=lambda factor: round(
            BOTTOM - (BOTTOM - TOP) * (factor - factor_ticks[0]) / (factor_ticks[-1] - factor_ticks[0])
        ),
        size=size,
        colours=COLOURS,
        height=BOTTOM + 60 + 18 * len(points),
        left=LEFT,
        right=RIGHT,
        top=TOP,
        bottom=BOTTOM,
    )


def _round_numbers(least: float, most: float) -> list[float]:
    """Return the ticks of a logarithmic axis that reaches beyond both values."""
    numbers = [digit * 10.0**power for power in range(-2, 13) for digit in (1, 2, 5)]
    first = max(number for number in numbers if number < least)
    last = min(number for number in numbers if number > most)
    return [number for number in numbers if first <= number <= last]


def worth_with_range(results: Results, trained: Trained) -> str:
    """Return a worth, and how far chance could move it; nothing if it cannot be judged."""
    worth = results.worth(trained)
    if worth is None:
        return ""
    low = results.worth(trained, results.noise)
    high = results.worth(trained, -results.noise)
    return str(worth) if low == high else f"{worth} ({low} to {high})"


def printable_sample(trained: Trained) -> str:
    """Return what a model writes as one line, without control characters."""
    return "".join(filter(str.isprintable, " ".join(trained.sample.split())))
