"""Renders pages from Jinja templates. Every value is escaped unless it is `Markup`."""

from __future__ import annotations

import html
import re
from collections.abc import Mapping
from functools import cache
from importlib.resources import files

import jinja2
from markupsafe import Markup

from actors.steps.consensus.contributors import public_name
from orchestrator.telemetry.format.text import count, shorten, size

STAGE_COLOURS = 8
"""The number of colours in `report.css`. Further stages reuse them."""
_NOT_IN_HTML = re.compile("[\x00-\x08\x0b-\x1f]")


def read_templates(package: str) -> dict[str, str]:
    """Return the files in a package's folder `templates`, by their names.

    Call it when the module that fills them is imported: an upgrade replaces the files under a running driver.
    """
    folder = files(package) / "templates"
    return {
        file.name: file.read_text(encoding="utf-8")
        for file in folder.iterdir()
        if file.name.endswith((".html", ".css", ".js"))
    }


_SOURCES = read_templates("orchestrator.telemetry.page")


def page_environment(sources: Mapping[str, str]) -> jinja2.Environment:
    """Return an environment with these templates and those of the report.

    In a template, `asset(name)` inserts a style sheet or a script as it is.
    """
    sources = {**_SOURCES, **sources}
    templates = jinja2.Environment(
        loader=jinja2.DictLoader(sources),
        autoescape=True,
        finalize=_escape_text,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    templates.filters.update(
        grouped="{:,}".format,
        public_name=public_name,
        rounded=count,
        shorten=shorten,
        size=size,
        stage_class=stage_class,
    )
    templates.globals.update(asset=lambda name: Markup(sources[name]))
    return templates


def render(name: str, /, **values: object) -> Markup:
    """Render one of the report's templates. Floats, which are coordinates, get at most two decimals."""
    return Markup(_report_environment().get_template(name).render(values))


def stage_class(stage: int) -> str:
    """Return the CSS class of a stage's colour."""
    return f"s{stage % STAGE_COLOURS}"


@cache
def _report_environment() -> jinja2.Environment:
    return page_environment({}).overlay(finalize=_shorten_floats)


def _shorten_floats(value: object) -> object:
    return f"{value:.2f}".rstrip("0").rstrip(".") if isinstance(value, float) else _escape_text(value)


def _escape_text(value: object) -> object:
    """Escape a text for HTML, and replace control characters and lone surrogates.

    Autoescape alone would let those through, and no HTML file may hold them.
    """
    if not isinstance(value, str) or isinstance(value, Markup):
        return value
    printable = _NOT_IN_HTML.sub("\ufffd", value).encode("utf-8", "replace").decode("utf-8")
    return Markup(html.escape(printable))
