"""`index.html`: the public page. It loads only its own state, and all but its buttons work without scripts."""

from __future__ import annotations

import re
import textwrap
import time
from collections.abc import Mapping, Sequence

from orchestrator.installation.install_line import install_command
from orchestrator.output.plain_names import visible
from orchestrator.public_page.folder import PREVIEW, SUMMARY, UPDATED, file_url
from orchestrator.public_page.preview import HEIGHT, WIDTH
from orchestrator.public_page.style import PUBLIC_SCRIPT, PUBLIC_STYLE
from orchestrator.public_page.summary import NO_NEWS_S, Evaluation, Joining, Point, Row, Stage, Summary
from orchestrator.shares.lineage import ranges_text
from orchestrator.telemetry.format.text import count, scaled, size
from orchestrator.telemetry.incidents.incident import about
from orchestrator.telemetry.page.charts import Series, change_legend, line_chart
from orchestrator.telemetry.page.markup import Markup, join, svg, tag
from orchestrator.telemetry.page.mesh_picture import stage_class
from orchestrator.telemetry.page.page_style import SCRIPT, STYLE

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
_LINK = re.compile(r"""(https?://[^\s<>"]*[^\s<>".,;:!?)]|\b[\w.+-]{1,64}@[\w-]+(?:\.[\w-]+)+)""")


def render_public_page(run: Summary) -> str:
    """Return the page."""
    title = _plain(run.about.title) or f"{run.run_id}: an open training run"
    description = f"{_headline(run)} {_large(run.tokens)} tokens so far, step {run.step:,} of {run.total_steps:,}."
    description = textwrap.shorten(_plain(run.about.description), 300, placeholder=" …") or description
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", http_equiv="Content-Security-Policy", content=POLICY),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("title", title),
        tag("meta", name="description", content=description),
        tag("meta", property="og:type", content="website"),
        tag("meta", property="og:site_name", content="Tessera"),
        tag("meta", property="og:title", content=title),
        tag("meta", property="og:description", content=description),
        tag("meta", property="og:url", content=run.url) if run.url else "",
        tag("meta", property="og:image", content=file_url(run.url, PREVIEW) if run.url else PREVIEW),
        tag("meta", property="og:image:width", content=WIDTH),
        tag("meta", property="og:image:height", content=HEIGHT),
        tag("meta", property="og:image:alt", content=_headline(run)),
        tag("meta", name="twitter:card", content="summary_large_image"),
        tag("meta", name=UPDATED, content=str(run.updated)),
        Markup('<link rel="icon" href="data:,">'),
        tag("style", Markup(STYLE + PUBLIC_STYLE)),
    )
    main = tag(
        "main",
        tag("div", _join(run), tag("div", _about(run), _loss(run)), class_="pair people"),
        _pipeline(run),
        _evaluations(run.evaluations),
        tag("div", _leaderboard(run), tag("div", _speed(run), _changes(run)), class_="pair people"),
        tag("footer", "Trained with Tessera · all figures: ", tag("a", SUMMARY, href=SUMMARY)),
    )
    body = tag("body", _hero(run), main, tag("script", Markup(SCRIPT + PUBLIC_SCRIPT)))
    return f"<!doctype html>\n{tag('html', head, body, lang='en')}\n"


def _large(number: float) -> str:
    return scaled(number, 1000, ("", "k", "M", "B", "T"))


def _number(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


def _headline(run: Summary) -> str:
    people = sum(row.rank > 0 for row in run.leaderboard) + run.omitted_rows
    who = f"by its founders and {_number(people, 'contributor')}" if people else "in the open"
    return f"A language model of {_large(run.parameters)} parameters, trained {who}."


def _section(title: str, hint: str, *content: str, id: str | None = None) -> Markup:
    return tag("section", tag("h2", title), tag("p", hint, class_="hint") if hint else "", *content, id=id)


def _legend(entries: Sequence[tuple[str, str]]) -> Markup:
    return tag("div", *(tag("span", tag("i", class_=css), name) for name, css in entries), class_="legend")


def _hero(run: Summary) -> Markup:
    squares = [
        tag("rect", x=x * 11, y=y * 11, width=9, height=9, rx=2, class_=stage_class(x + y))
        for x in range(3)
        for y in range(3)
    ]
    updated = time.strftime("updated %Y-%m-%d %H:%M UTC", time.gmtime(run.updated))
    top = tag(
        "div",
        svg(31, 31, "Tessera", *squares),
        tag("b", "Open training run"),
        tag("span", run.state, id="state", class_=f"state {run.state}", data_limit=NO_NEWS_S),
        tag("span", run.reason, id="reason"),
        tag("span", updated, id="updated"),
        class_="top",
    )
    button = tag("a", "Contribute your GPU", href="#join", class_="action") if run.joining.line else ""
    name = tag(
        "div",
        tag("div", tag("h1", _plain(run.about.title) or run.run_id), tag("p", _headline(run))),
        button,
        class_="lead",
    )
    trains = run.state == "training"
    done = min(1.0, run.step / max(1, run.total_steps))
    left = f"about {about(run.remaining_s)} to go" if trains and run.remaining_s else ""
    progress = tag(
        "div",
        tag("progress", value=run.step, max=max(1, run.total_steps), aria_label="Steps"),
        tag("span", tag("b", f"{done:.1%}"), f" step {run.step:,} of {run.total_steps:,}"),
        tag("span", left),
        class_="done",
    )
    machines = sum(one.founders + one.contributors for one in run.stages)
    figures = {
        "tokens trained": _large(run.tokens),
        "loss": "–" if run.newest_loss is None else f"{run.newest_loss:.3f}",
        "tokens per second": count(run.tokens_per_s if trains or run.state == "finished" else None),
        "machines at the end" if run.state == "finished" else "machines now": f"{machines:,}",
        "in the queue": f"{run.joining.queue:,}",
    }
    tiles = (tag("div", tag("b", value), label) for label, value in figures.items())
    return tag("div", tag("div", top, name, progress, tag("div", *tiles, class_="figures-now")), class_="hero")


def _chart(run: Summary, series: Sequence[Series], label: str, *, is_speed: bool = False) -> Markup:
    if not (shown := [one for one in series if one.points]):
        return tag("p", "The curve begins with the first steps.", class_="empty")
    write = count if is_speed else "{:.4g}".format
    return tag("div", line_chart(shown, label, write, zero=is_speed, changes=run.changes), class_="chart")


def _loss(run: Summary) -> Markup:
    later = [value for step, value in run.loss if step > WARM_UP * run.step]

    def visible_part(points: Sequence[Point]) -> list[Point]:
        return [one for one in points if len(run.loss) < 100 or not later or one[1] <= max(later)]

    series = [
        Series("training", "loss", visible_part(run.loss)),
        Series("validation", "held", visible_part(run.validation), dots=True),
    ]
    legend = _legend([("training", "loss"), ("validation", "held"), *change_legend(run.changes)])
    is_cut = len(series[0].points) < len(run.loss)
    hint = f"Lower is better. It began at {run.loss[0][1]:.3g}, above this chart." if is_cut else "Lower is better."
    return _section("Loss", hint, legend, _chart(run, series, "Loss over steps"))


def _speed(run: Summary) -> Markup:
    chart = _chart(run, [Series("tokens/s", "speed", run.speed)], "Tokens per second over steps", is_speed=True)
    legend = _legend([("tokens per second", "speed")])
    return _section("Speed", "All machines together.", legend, chart)


def _pipeline(run: Summary) -> Markup:
    hint = "Each square is a machine, which holds one stage of the model. Only founders hold a reserved stage."
    legend = _legend([("founder", "founder"), ("contributor", "contributor"), ("joining", "arriving")])
    stages = tag("div", *(_stage(number, one) for number, one in enumerate(run.stages)), class_="stages")
    return _section("Members by stage", hint, legend, stages)


def _stage(number: int, stage: Stage) -> Markup:
    kinds = ["founder"] * stage.founders + ["contributor"] * stage.contributors + ["arriving"] * stage.joining
    people = [_number(stage.founders, "founder")] + [_number(stage.contributors, "contributor")] * (not stage.reserved)
    return tag(
        "div",
        tag("h3", f"Stage {number}"),
        tag("p", stage.layers, class_="layers"),
        tag("div", *(tag("i", class_=kind) for kind in kinds[:MAX_SQUARES]), class_="mosaic"),
        *(tag("p", text) for text in people),
        tag("p", tag("em", "reserved")) if stage.reserved else "",
        class_=f"stage {stage_class(number)}{' reserved' * stage.reserved}",
    )


def _evaluations(evaluations: Sequence[Evaluation]) -> Markup:
    tasks: dict[str, list[Evaluation]] = {}
    for one in evaluations:
        if one.points:
            tasks.setdefault(one.task, []).append(one)
    cards = []
    for metrics in list(tasks.values())[:MAX_TASKS]:
        main = next((one for name in MAIN_METRICS for one in metrics if one.metric == name), metrics[0])
        write = ("{:.1%}" if main.metric.startswith(("acc", "exact_match")) else "{:.4g}").format
        series = Series(visible(main.metric), "score", main.points, dots=True)
        chart = line_chart([series], f"{visible(main.task)} over steps", write)
        title = tag("h3", visible(main.task), tag("small", visible(main.metric)), tag("b", write(main.points[-1][1])))
        cards.append(tag("div", title, chart))
    hint = "Scored through the stages while they train."
    return _section("Evaluations", hint, tag("div", *cards, class_="tasks")) if cards else Markup()


def row_cells(row: Row) -> dict[str, str]:
    """Return the texts of a row that `tessera verify` compares with the records."""
    rank = f"{row.rank:,}" if row.rank else "–"
    return {"rank": rank, "name": visible(row.name), "credit": f"{row.credit:,}", "share": f"{row.share:.2%}"}


def _row(row: Row, online: int, most: int) -> Markup:
    cells = row_cells(row)
    who = [tag("bdi", cells["name"], data_cell="name")]
    who += [tag("small", row.account[:6], title=f"account {row.account}")] if row.rank else []
    who += [tag("i", class_="online", title=f"{_number(online, 'machine')} computing now")] if online else []
    who += [tag("em", "removed", title="A machine was removed for wrong work")] if row.removed else []
    bar = f"--part:{100 * row.credit / most:.1f}%" if row.rank else None
    return tag(
        "tr",
        tag("td", cells["rank"], data_cell="rank"),
        tag("td", *who, style=bar),
        tag("td", cells["credit"], data_cell="credit"),
        tag("td", cells["share"], data_cell="share"),
        data_account=row.account,
        class_="later" if row.rank > FIRST_ROWS else f"place{row.rank}",
    )


def _leaderboard(run: Summary) -> Markup:
    ranked = [row for row in run.leaderboard if row.rank]
    most = max((row.credit for row in ranked), default=0) or 1
    rows = [_row(row, run.online.get(row.account, 0), most) for row in run.leaderboard if row.rank <= MAX_ROWS]
    head = tag("thead", tag("tr", *(tag("th", name) for name in ("#", "name", "credit, tokens", "share"))))
    parts = (
        [] if ranked else [tag("p", "No contributor has trained a step yet. The first place is free.", class_="empty")]
    )
    if len(ranked) > FIRST_ROWS:
        parts.append(tag("input", id="find", type="search", placeholder="Find a name", aria_label="Find a name"))
    parts += [tag("div", tag("table", head, tag("tbody", *rows)), class_="board")] if rows else []
    if len(ranked) > FIRST_ROWS:
        parts.append(tag("button", f"Show {min(len(ranked), MAX_ROWS):,} rows", id="all", type="button"))
    if run.omitted_rows:
        total = len(ranked) + run.omitted_rows
        parts.append(tag("p", f"The command below finds your row among all {total:,}.", class_="hint"))
    elif len(ranked) > MAX_ROWS:
        parts.append(tag("p", f"{SUMMARY} has all {len(ranked):,} rows.", class_="hint"))
    if run.missing_steps:
        parts.append(
            tag("p", f"Steps without records, and so without credit: {ranges_text(run.missing_steps)}.", class_="hint")
        )
    parts.append(tag("h3", "Check your row against the signed records"))
    parts.append(_command("tessera verify --help", id="verify"))  # the script puts the address in
    hint = "Credit is tokens times your stage's part of the model. Steps that a rollback or resume undid do not count."
    return _section("Leaderboard", hint, *parts, id="leaderboard")


def _command(text: str, id: str | None = None, css: str = "copy") -> Markup:
    return tag("div", tag("code", text, id=id), tag("button", "Copy", type="button"), class_=css)


def _join(run: Summary) -> Markup:
    joining = run.joining
    if run.state == "finished":
        return _section("The run has finished", "", tag("p", "Thank you to all who have contributed."), id="join")
    parts = [_needs(joining), *_installation(joining)]
    if joining.line:
        parts += [tag("h3", "Join the run"), _command(f"tessera join {joining.line}")]
    else:
        parts.append(tag("p", "The run admits nobody new at the moment.", class_="closed"))
    flags = {
        "--name Ada": "your name on the leaderboard",
        "--gb-per-day 50": "pause until midnight after sending 50 GB",
        "--hours 22-7": "work only at night",
        f"--up {max(10.0, joining.min_up_mbps):g}mbit": "upload no faster than this",
    }
    parts += [tag("h3", "Add what suits you"), _definitions(flags, "flags")]
    queue = f"{_number(joining.queue, 'machine')} in the queue." if joining.queue else "The queue is empty."
    notes = [
        "The command measures your machine before it downloads any of the model.",
        f"{queue} It shows your place and the wait.",
        "It comes back by itself after a pause or a restart of the run. Ctrl+C leaves, and your credit stays.",
        "Work is checked at random, and other members see your IP address.",
    ]
    notes += ["The owner must have accepted your account."] * joining.needs_account
    return _section("Contribute", "", *parts, tag("ul", *(tag("li", note) for note in notes)), id="join")


def _needs(joining: Joining) -> Markup:
    estimates = {
        "GPU memory": joining.memory_gib * 2**30,
        "main memory": joining.main_memory_gib * 2**30,
        "disk": joining.disk_gb * 1e9,
        "a day, each way": joining.gb_per_day * 1e9,
    }
    needs = {label: size(value) for label, value in estimates.items() if value}
    needs["speed, at least"] = f"{joining.min_tflops:g} TFLOP/s" if joining.min_tflops else "any"
    needs["uplink, at least"] = f"{joining.min_up_mbps:g} Mbit/s" if joining.min_up_mbps else "any"
    tiles = tag("div", *(tag("div", tag("b", value), label) for label, value in needs.items()), class_="needs")
    hint = "Estimates, with the memory of the smallest stage. PyTorch needs disk, too. WSL2 gets half of a PC's RAM."
    if joining.gb_per_day:
        hint += f" The traffic is that of a fast card with an uplink of {joining.assumed_up_mbps:g} Mbit/s."
    return join([tiles, tag("p", hint, class_="hint")])


def _installation(joining: Joining) -> list[Markup]:
    title = tag("h3", "Install Tessera on Linux, macOS or WSL2")
    warning = "The package “tessera” on PyPI is another program."
    if not joining.wheel:
        if joining.install:
            return [title, _command(joining.install, css="copy long"), tag("p", warning, class_="hint")]
        return [tag("p", f"Ask the lab how to install Tessera. {warning}", class_="hint")]
    # The script puts in the address at which the reader has found the page.
    command = joining.install or install_command(file_url(UNKNOWN_URL, joining.wheel))
    parts = [title, _command(command, id="install", css="copy long")]
    if not joining.install:
        parts.append(tag("noscript", f"Replace {UNKNOWN_URL} by the address of this page."))
    release = tag("a", "the lab's own release", href=joining.wheel, id="wheel")
    return [*parts, tag("p", "This installs ", release, f". {warning}", class_="hint")]


def _definitions(entries: Mapping[str, str], css: str) -> Markup:
    return tag("dl", *(join([tag("dt", term), tag("dd", text)]) for term, text in entries.items()), class_=css)


def _about(run: Summary) -> Markup:
    told = run.about
    facts = {
        "Run by": told.lab,
        "Data": told.data,
        "Licence": told.license,
        "You get": told.reward,
        "Contact": told.contact,
    }
    paragraphs = [tag("p", _linked(text)) for text in re.split(r"\n\s*\n", told.description) if text.strip()]
    listed = {term: _linked(text) for term, text in facts.items() if text.strip()}
    return (
        _section("About this run", "", *paragraphs, _definitions(listed, "facts"), id="about")
        if paragraphs or listed
        else Markup()
    )


def _plain(text: str) -> str:
    return visible(" ".join(text.split()))


def _linked(text: str) -> Markup:
    """Return a text of the lab, in which only URLs and email addresses are more than text."""
    parts = _LINK.split(_plain(text))
    for number in range(1, len(parts), 2):
        target = parts[number] if parts[number].startswith(("http://", "https://")) else f"mailto:{parts[number]}"
        parts[number] = tag("a", parts[number], href=target, rel="noopener")
    return join(parts)


def _changes(run: Summary) -> Markup:
    rows = [
        tag("li", tag("b", f"after step {one.step:,}"), visible(one.sentence), class_=change_legend([one])[0][1])
        for one in reversed(run.changes)
    ]
    return _section("Changes", "", tag("ol", *rows, class_="log")) if rows else Markup()
