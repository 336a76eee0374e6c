"""What an extension changes in how the terminal and the report show a run."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from sharding.extensions import Hook


@dataclass(frozen=True, kw_only=True)
class ReportStyle:
    """Options of the terminal and the page. The defaults are those of an ordinary run."""

    announces_page: bool = True
    """Whether the terminal names the live page, unless it is verbose anyway."""
    own_work_note: str = ""
    """What stands beside a site's microbatches in place of their share of the work."""
    shows_all_settings: bool = False
    """Whether the page lists the settings about other people even for a plain run of one site."""


_STYLES: Hook[Callable[[Mapping[str, Any]], ReportStyle | None]] = Hook("orchestrator", "config_hooks", "report_style")


def style_of(settings: Mapping[str, Any]) -> ReportStyle:
    """Return the style of a run with these settings, as its report stores them."""
    return next(filter(None, (style(settings) for style in _STYLES.all())), ReportStyle())
