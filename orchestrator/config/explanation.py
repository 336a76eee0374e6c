"""Explains settings, for `tessera config` and docs/config.md."""

from __future__ import annotations

import textwrap
from typing import Any

from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import Setting, sections, user_settings
from orchestrator.config.suggestions import unknown_setting

WIDTH = 100
"""Characters of a line in a terminal."""
PAGE_HEAD = """# Settings

A run config is a YAML file with these sections. `tessera config KEY` explains a setting or a section in the terminal,
and `tessera simulate --dry-run` prints the values that a run would have. On the command line, settings are written as
`section.key=value`, and `section.key=` empties one. Relative paths start at the folder in which the command runs,
also if participants run elsewhere. A value may refer to another setting or to an environment variable:
`${train.steps}`, `${oc.env:HOME}`.

`tessera config --markdown` writes this page.
"""


def explained(key: str = "") -> str:
    """Return the explanation of a setting, of a section, or of all settings if `key` is empty. Raises ConfigError."""
    found = [setting for name, setting in user_settings().items() if not key or name == key or _is_below(name, key)]
    if not found:
        raise ConfigError(unknown_setting(key))
    return "".join(f"{_assignment(setting)}\n{_indented(_sentences(setting))}\n" for setting in found)


def markdown_page() -> str:
    """Return the text of docs/config.md."""
    general = [setting for setting in user_settings().values() if setting.key.split(".")[0] not in sections()]
    parts = [PAGE_HEAD, _table(general)]
    for name, explanation in sections().items():
        inside = [setting for setting in user_settings().values() if _is_below(setting.key, name)]
        parts += [f"## {name}\n\n{' '.join(explanation.split())}\n", _table(inside)]
    return "\n".join(parts)


def _is_below(key: str, parent: str) -> bool:
    return key.startswith((f"{parent}.", f"{parent}[]."))


def _assignment(setting: Setting) -> str:
    """Return the setting with its default as a user would write it."""
    return f"{setting.key}={_text(setting.default)}"


def _text(value: Any) -> str:
    """Return a default as in a config file."""
    if isinstance(value, bool):
        return str(value).lower()
    return "" if value is None else str(value)


def _sentences(setting: Setting) -> str:
    return f"{setting.explanation} {setting.allowed[0].upper()}{setting.allowed[1:]}."


def _indented(text: str) -> str:
    return textwrap.fill(text, WIDTH, initial_indent="    ", subsequent_indent="    ", break_on_hyphens=False)


def _table(rows: list[Setting]) -> str:
    lines = ["| setting | default | value | meaning |", "|---|---|---|---|"]
    for setting in rows:
        default = f"`{_text(setting.default)}`" if _text(setting.default) else ""
        meaning = setting.explanation.replace("|", r"\|")
        lines.append(f"| `{setting.key}` | {default} | {setting.allowed} | {meaning} |")
    return "\n".join(lines) + "\n"
