"""Finds the slip of the hand behind a config file that cannot be read. YAML itself often blames something else."""

from __future__ import annotations

import re

from orchestrator.config.settings import sections, user_settings

_LINE = re.compile(r"( *)([A-Za-z_][\w.]*)(.*)")
_OPEN_VALUE = re.compile(r"\s*:\s*(&\S+\s*)?(#.*|[|>\[{].*)?")
"""The text after a key that makes the deeper lines below it a part of the value."""
_SEPARATORS = (
    (r":[^\s]", "has no space after its colon"),
    (r"\s*=", "has = in the place of a colon"),
    (r"\s*[;\uff1a]", "has another character than a plain colon"),
    (r"\s+[^\s:]|\s*$", "has no colon"),
)


def first_slip(text: str) -> str:
    """Return the line and the kind of the first slip at a known setting or section, or nothing."""
    known = {*sections(), *user_settings(), *(key.rpartition(".")[2] for key in user_settings())}
    section = ""
    depth = None
    inside = False
    top = None
    for number, line in enumerate(text.splitlines() if re.search("[:=\uff1a]", text) else (), start=1):
        if not (found := _LINE.match(line)) or found[2] not in known:
            continue
        indent = len(found[1])
        name = found[2]
        rest = found[3]
        top = indent if top is None else top
        if inside and indent > (top if depth is None else depth):
            continue
        where = f"line {number}: {name}"
        is_of_section = f"{section}.{name}" in user_settings()
        if problem := next((problem for pattern, problem in _SEPARATORS if re.match(pattern, rest)), ""):
            return f"{where} {problem}; write `{name}:{'' if name in sections() and not is_of_section else ' value'}`"
        if indent <= top and is_of_section and name not in {*sections(), *user_settings()}:
            return f"{where} belongs to the section {section}; indent it"
        if indent > top and name in sections() and not is_of_section:
            return f"{where} is a section of its own; do not indent it"
        if indent > top and depth not in (None, indent):
            return f"{where} is indented by {indent} spaces, and the setting before it by {depth}; use the same number"
        section, depth = (name, None) if indent <= top else (section, indent)
        inside = bool(_OPEN_VALUE.fullmatch(rest)) and (indent > top or name not in sections() or "{" in rest)
    return ""
