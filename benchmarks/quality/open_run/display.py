"""The worths of a trial as tables and as a plot."""

from __future__ import annotations

import math
import textwrap

import jinja2
from rich.table import Table
from rich.text import Text

from orchestrator.planning.trial.arms import Role
from orchestrator.planning.trial.comparison import printable_sample, worth_with_range
from orchestrator.planning.trial.results import BY_DEPTH, BY_WIDTH, Results

LEFT = 64
RIGHT = 500
TOP = 64
BOTTOM = 330
COLOURS = {Role.BOUNDARIES: "#0072b2", Role.ROUNDS: "#d55e00", Role.FROZEN: "#009e73"}
_PLOT = """\
<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 780 380" font-family="sans-serif" font-size="12">
<rect width="780" height="380" fill="white"/>
{% for line in title %}
<text x="16" y="{{ 8 + 18 * loop.index }}" font-size="15">{{ line }}</text>
{% endfor %}
{% for loss in ticks %}
<path d="M{{ left }} {{ y(loss) }}H{{ right }}" stroke="#e5e5e5"/>
<text x="{{ left - 6 }}" y="{{ y(loss) + 4 }}" text-anchor="end">{{ "%.2f" % loss }}</text>
{% endfor %}
{% for point in curves[0][2] %}
<text x="{{ x(point.size) }}" y="{{ bottom + 18 }}" text-anchor="middle">{{ "%.2f" % point.size }}</text>
{% endfor %}
<text x="{{ (left + right) // 2 }}" y="{{ bottom + 38 }}" text-anchor="middle">size of the plain model</text>
<text transform="translate(18 {{ (top + bottom) // 2 }}) rotate(-90)" text-anchor="middle">held-out loss</text>
{% for _, colour, points in curves %}
<polyline fill="none" stroke="{{ colour }}" stroke-width="2"
 points="{% for point in points %}{{ x(point.size) }},{{ y(point.loss) }} {% endfor %}"/>
{% for point in points %}
<circle cx="{{ x(point.size) }}" cy="{{ y(point.loss) }}" r="4" fill="{{ colour }}"/>
{% endfor %}
{% endfor %}
{% for _, colour, loss in levels %}
<path d="M{{ left }} {{ y(loss) }}H{{ right }}" stroke="{{ colour }}" stroke-width="2" stroke-dasharray="6 4"/>
{% endfor %}
{% for label, colour, _ in levels + curves %}
<text x="{{ right + 16 }}" y="{{ top + 20 * loop.index }}" fill="{{ colour }}">{{ label }}</text>
{% endfor %}
</svg>
"""


def loss_table(results: Results) -> Table:
    """Return a row for each training."""
    table = Table("training", "size", "loss", "effective size", box=None, pad_edge=False)
    for trained in results.trainings:
        loss = "diverged" if trained.loss is None else f"{trained.loss:.3f}"
        worth = worth_with_range(results, trained) if trained in results.judged else ""
        table.add_row(trained.label, f"{results.size(trained):.2f}", loss, worth)
    return table


def sample_table(results: Results) -> Table:
    """Return what the plain model and the judged ones write."""
    table = Table("training", "writes", box=None, pad_edge=False)
    for trained in (results.of(Role.PLAIN), *results.judged):
        table.add_row(trained.label, Text(printable_sample(trained)))
    return table


def plot(results: Results) -> str:
    """Return an SVG of the plain models' losses over their size. Where a judged loss meets them is its worth."""
    losses = [trained.loss for trained in results.trainings if trained.loss is not None]
    lowest = min(losses, default=0.0)
    highest = max(losses, default=0.0)
    tick = next((step for step in (0.02, 0.05, 0.1, 0.2, 0.5, 1) if highest - lowest < 7 * step), highest / 5)
    ticks = [tick * number for number in range(math.floor(lowest / tick), math.floor(highest / tick) + 2)]
    smallest = min(map(results.size, results.trainings))
    levels = [
        (f"{trained.label}: {results.worth(trained) or 'not judged'}", COLOURS[trained.role], trained.loss)
        for trained in results.judged
        if trained.loss is not None
    ]
    template = jinja2.Environment(autoescape=True, trim_blocks=True).from_string(_PLOT)
    return template.render(
        title=textwrap.wrap(results.worth_sentence, 92),
        ticks=ticks,
        levels=sorted(levels, key=lambda level: -level[2]),
        curves=[
            ("plain, with fewer blocks", "#222222", results.curve(BY_DEPTH)),
            ("plain, narrower", "#888888", results.curve(BY_WIDTH)),
        ],
        x=lambda size: round(RIGHT - 12 - (RIGHT - LEFT - 24) * math.log(size, smallest)),
        y=lambda loss: round(BOTTOM - (BOTTOM - TOP) * (loss - ticks[0]) / (ticks[-1] - ticks[0])),
        left=LEFT,
        right=RIGHT,
        top=TOP,
        bottom=BOTTOM,
    )
