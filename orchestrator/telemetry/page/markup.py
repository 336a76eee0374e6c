"""Builds HTML and SVG. Every string that is not `Markup` is escaped."""

from __future__ import annotations

from collections.abc import Iterable
from html import escape

VOID = frozenset({"meta", "br", "input", "path", "line", "rect", "circle", "polyline"})
"""Elements without content."""


class Markup(str):
    """A string that is already markup."""

    __slots__ = ()

    def __html__(self) -> str:
        """Templates of Jinja2 take it as it is."""
        return self


Attribute = str | float | None


def text(value: str) -> Markup:
    """Escape text, also for use inside attributes. Control characters, which no HTML may hold, become `\ufffd`."""
    printable = "".join(c if c >= " " or c in "\n\t" else "\ufffd" for c in value)
    return Markup(escape(printable.encode("utf-8", "replace").decode("utf-8"), quote=True))


def tag(name: str, /, *children: str, **attributes: Attribute) -> Markup:
    """Return one element. `class_` becomes `class`, `stroke_width` `stroke-width`; None omits an attribute."""
    written = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{text(_value(value))}"'
        for key, value in attributes.items()
        if value is not None
    )
    if not children and name in VOID:
        return Markup(f"<{name}{written}/>")
    return Markup(f"<{name}{written}>{join(children)}</{name}>")


def join(parts: Iterable[str]) -> Markup:
    """Concatenate parts, and escape those that are not markup."""
    return Markup("".join(part if isinstance(part, Markup) else text(part) for part in parts))


def _value(value: str | float) -> str:
    return f"{value:.2f}".rstrip("0").rstrip(".") if isinstance(value, float) else str(value)


def svg(width: float, height: float, label: str, *children: str, style: str | None = None) -> Markup:
    """Return an SVG image that scales with its container. `label` is for screen readers."""
    box = f"0 0 {width:g} {height:g}"
    return tag(
        "svg",
        *children,
        viewBox=box,
        role="img",
        aria_label=label,
        style=style,
    )


def tooltip(value: str) -> Markup:
    """Return the tooltip of the surrounding SVG element."""
    return tag("title", value)
