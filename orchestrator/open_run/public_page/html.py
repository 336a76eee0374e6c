"""`index.html`: the public page. It loads only its own state, and all but its buttons work without scripts.

The markup and the script are in `templates/`, which escape every value. This module draws the charts.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Iterator, Sequence
from functools import cache

import jinja2
from linkify_it import LinkifyIt
from linkify_it.main import Match
from markupsafe import Markup

from orchestrator.audit.shares.division import percent_text
from orchestrator.audit.shares.lineage import ranges_text
from orchestrator.environment.installation.install_line import install_command
from orchestrator.environment.output.plain_names import visible
from orchestrator.open_run.public_page.folder import PREVIEW, SUMMARY, UPDATED, file_url
from orchestrator.open_run.public_page.preview import HEIGHT, WIDTH
from orchestrator.open_run.public_page.summary import NO_NEWS_S, Evaluation, Joining, Point, Row, Summary, silent_state
from orchestrator.planning.machines.known_cards import GpuName, card_of, usable_gib
from orchestrator.telemetry.format.text import count, scaled
from orchestrator.telemetry.incidents.incident import about
from orchestrator.telemetry.page.charts import Series, change_marks, line_chart, mark_legend
from orchestrator.telemetry.page.templating import page_environment, read_templates

MAX_ROWS = 1000
"""The page shows no later rows. `run.json` has those of accounts that compute now, and all once the run has ended."""
FIRST_ROWS = 15
MAX_SQUARES = 200
MAX_TASKS = 12
MAIN_METRICS = ("acc_norm", "acc", "exact_match", "loss")
"""A task's chart shows the first of these that it has."""
WARM_UP = 0.02
"""The part of a long run whose losses may lie above the chart, which they would flatten."""
POLICY = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:; connect-src 'self'"
UNKNOWN_URL = "https://PAGE"
INSTALLATION_GB = 8
"""An estimate for Tessera with Ray and a PyTorch that brings CUDA's libraries."""
COMMON_GPUS: tuple[GpuName, ...] = (
    "rtx-3060", "rtx-3090", "rtx-4080", "rtx-4090", "rtx-5090", "rx-7900-xtx", "t4", "a100", "h100",
)  # fmt: skip
EXPLANATIONS = {
    "stopping": "The run completes the work under way, and saves the model. The figures are not final yet.",
    "stopped": "No machine computes. The lab can resume the run.",
}
_SOURCES = read_templates("orchestrator.open_run.public_page")


def render_public_page(run: Summary) -> str:
    """Return the page."""
    updated = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(run.updated))
    return (
        _templates()
        .get_template("index.html")
        .render(
            run=run,
            headline=_headline(run),
            updated=updated,
            is_open=run.state in ("starting", "training", "paused"),
            explanation=_explanation(run),
            silence=_silence(run, updated),
            gpus=_gpus(run.joining),
            preview=file_url(run.url, PREVIEW) if run.url else PREVIEW,
            loss_chart=_loss_chart(run),
            is_loss_cut=len(_after_warm_up(run, run.loss)) < len(run.loss),
            speed_chart=_chart(
                run, [Series("tokens/s", "speed", run.speed)], "Tokens per second over steps", is_speed=True
            ),
            tasks=list(_tasks(run.evaluations)),
            install=run.joining.install or install_command(file_url(UNKNOWN_URL, run.joining.wheel)),
            max_rows=MAX_ROWS,
        )
    )


@cache
def _templates() -> jinja2.Environment:
    templates = page_environment(_SOURCES)
    templates.filters.update(
        about=about,
        cells=row_cells,
        change_legend=lambda changes: mark_legend(change_marks(changes)),
        large=_large,
        of=_number,
        paragraphs=paragraphs,
        plain=plain,
        ranges=ranges_text,
        silent_state=silent_state,
        summary=summary_of,
        visible=visible,
        with_links=with_links,
    )
    templates.globals.update(
        FIRST_ROWS=FIRST_ROWS,
        HEIGHT=HEIGHT,
        INSTALLATION_GB=INSTALLATION_GB,
        MAX_SQUARES=MAX_SQUARES,
        NO_NEWS_S=NO_NEWS_S,
        POLICY=POLICY,
        SUMMARY=SUMMARY,
        UNKNOWN_URL=UNKNOWN_URL,
        UPDATED=UPDATED,
        WIDTH=WIDTH,
    )
    return templates


def _large(number: float) -> str:
    return scaled(number, 1000, ("", "k", "M", "B", "T"))


def _number(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


def _headline(run: Summary) -> str:
    people = sum(row.rank > 0 for row in run.leaderboard) + run.omitted_rows
    who = f"by its founders and {_number(people, 'contributor')}" if people else "in the open"
    return f"A language model of {_large(run.parameters)} parameters, trained {who}."


def _explanation(run: Summary) -> str:
    """Return what a reader has to know beside the state."""
    reasons = [f"{text[0].upper()}{text[1:]}." for text in (run.reason, *run.problems) if text]
    return " ".join([EXPLANATIONS.get(run.state, ""), *reasons]).strip()


def _silence(run: Summary, updated: str) -> str:
    """Return what the page says once this version has not been replaced for too long."""
    if run.state == "stopping":
        return f"The run was told to stop, and the lab has sent no news since {updated}. The last steps may be missing."
    return (
        f"No news has come from the lab since {updated}. The run may have been interrupted, and it is not known "
        "whether any machine computes. The figures are those of that time."
    )


def _gpus(joining: Joining) -> dict[str, list[str]]:
    """Return the names of common GPUs, by whether they meet the run's minimums."""
    names: dict[str, list[str]] = {"enough": [], "too_weak": []}
    for gpu in COMMON_GPUS:
        qualifies = usable_gib(gpu) >= joining.memory_gib and card_of(gpu).flops >= joining.min_tflops * 1e12
        names["enough" if qualifies else "too_weak"].append(gpu.upper().replace("-", " "))
    return names


def _chart(run: Summary, series: Sequence[Series], label: str, *, is_speed: bool = False) -> Markup | None:
    shown = [one for one in series if one.points]
    write = count if is_speed else "{:.4g}".format
    return line_chart(shown, label, write, zero=is_speed, marks=change_marks(run.changes)) if shown else None


def _after_warm_up(run: Summary, points: Sequence[Point]) -> list[Point]:
    highest = max((value for step, value in run.loss if step > WARM_UP * run.step), default=math.inf)
    return [point for point in points if len(run.loss) < 100 or point[1] <= highest]


def _loss_chart(run: Summary) -> Markup | None:
    series = [
        Series("training", "loss", _after_warm_up(run, run.loss)),
        Series("validation", "held", _after_warm_up(run, run.validation), dots=True),
    ]
    return _chart(run, series, "Loss over steps")


def _tasks(evaluations: Sequence[Evaluation]) -> Iterator[tuple[Evaluation, str, Markup]]:
    """Yield the main metric of each task, with its newest value and its chart."""
    tasks: dict[str, list[Evaluation]] = {}
    for one in evaluations:
        if one.points:
            tasks.setdefault(one.task, []).append(one)
    for metrics in list(tasks.values())[:MAX_TASKS]:
        main = next((one for name in MAIN_METRICS for one in metrics if one.metric == name), metrics[0])
        write = ("{:.1%}" if main.metric.startswith(("acc", "exact_match")) else "{:.4g}").format
        series = Series(visible(main.metric), "score", main.points, dots=True)
        yield main, write(main.points[-1][1]), line_chart([series], f"{visible(main.task)} over steps", write)


def row_cells(row: Row) -> dict[str, str]:
    """Return the texts of a row that `tessera verify` compares with the records."""
    rank = f"{row.rank:,}" if row.rank else "–"
    return {"rank": rank, "name": visible(row.name), "credit": f"{row.credit:,}", "share": percent_text(row.share)}


# The texts that a lab has written for its page. Only addresses in them are more than text.

_UNSPACED = "\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af"
_WIDE_MARKS = "\u3001-\u303f\uff01-\uff20"
_EMOJI = "\u2600-\u27bf\U0001f000-\U0001faff"
_TYPOGRAPHY = "\u061c\u180e\u200b\u200e\u200f\u2060"
"""Invisible marks of word breaks and of direction, which ordinary Thai or Arabic has. In a name they could deceive."""
_BORDERS = re.compile(
    "|".join(
        (
            rf"(?<=[A-Za-z0-9)])(?=[{_UNSPACED}])",  # a whole part of a path may be in a script without spaces
            r"(?<=/)(?=[をにへでからのは])|(?=を(?:ご|参照|見て|確認))",  # Japanese particles
            rf"(?=[{_WIDE_MARKS}{_EMOJI}{_TYPOGRAPHY}`])|(?<=[{_TYPOGRAPHY}`])",
            rf"(?<=[{_UNSPACED}{_WIDE_MARKS}{_EMOJI}])(?=https?://|[A-Za-z0-9._+-]{{1,64}}@)",
            r"(?=[,;]https?://)",
            r"(?<!\*)(?=\*+[.,;:!?]?(?: |$))",  # the end of an emphasis in Markdown
        )
    )
)
"""Where a reader ends or begins an address, although no space is there."""
_AFTER_LOGIN = re.compile(r":[A-Za-z0-9_~/]|:\.+/")
_BEFORE_LOGIN = re.compile(r"(?:://(?:[^\s/]*:)?|\b(?:ssh|sftp) (?:-\w+ (?:[^\s-]\S* )?)*)$")


def plain(text: str) -> str:
    """Return a text in one line, without characters that hide or reverse a part of it."""
    line = " ".join(text.replace("\ufeff", "").split())
    return re.sub(f"[^{_TYPOGRAPHY}]+", lambda part: visible(part[0]), line)


def paragraphs(text: str) -> list[str]:
    """Divide a text at its empty lines."""
    return [part for part in re.split(r"\n\s*\n", text) if part.strip()]


def summary_of(text: str, length: int = 300) -> str:
    """Return the beginning of a text, up to the end of a word if one is near."""
    line = plain(text)
    if len(line) <= length:
        return line
    words = line[: length - 1].rpartition(" ")[0]
    return f"{words if len(words) > length / 2 else line[: length - 2]} …"


def with_links(text: str) -> Iterator[tuple[str, str]]:
    """Yield the pieces of a text, each with the address that it leads to, or with an empty one."""
    for part in _BORDERS.split(plain(text)):
        done = 0
        for link in _finder().match(part) or ():
            if link.url.lower().startswith(("http://", "https://", "mailto:")) and not _is_login(part, link):
                yield part[done : link.index], ""
                yield link.raw, link.url
                done = link.last_index
        yield part[done:], ""


def _is_login(text: str, link: Match) -> bool:
    """Whether what looks like a mail address is a user at a host, as in git@github.com:lab/repo.git."""
    if not link.url.lower().startswith("mailto:") or link.raw.lower().startswith("mailto:"):
        return False
    return bool(_AFTER_LOGIN.match(text, link.last_index) or _BEFORE_LOGIN.search(text, 0, link.index))


@cache
def _finder() -> LinkifyIt:
    """A name such as `train.py` is no link."""
    return LinkifyIt(options={"fuzzy_link": False, "fuzzy_email": True}).tlds("[a-z]{2,24}", True)
