"""Finds what a user meant by an unknown name."""

from __future__ import annotations

from difflib import SequenceMatcher

from orchestrator.compat.setting_names import NEW_NAMES
from orchestrator.config.other_names import OTHER_NAMES
from orchestrator.config.settings import sections, user_settings

RENAMED = NEW_NAMES | {
    "model.activation_checkpointing": "local.activation_checkpointing",
    "layout.local_data_parallel": "local.data_parallel",
    "layout.local_tensor_parallel": "local.tensor_parallel",
    "layout.local_tensor_shares": "local.tensor_shares",
    "layout.zero_stage": "local.zero_stage",
    "layout.overrides": "local.overrides",
}
"""Names that a user may know -> the current ones. Configs can have those of `NEW_NAMES`, which were released."""


MAX_QUOTED = 80
"""Characters of a user's text that an error message repeats."""
MIN_SIMILARITY = 0.5
"""Of each part of a key, from 0 to 1, so that it is suggested."""


def quoted(value: object) -> str:
    """Return what a user wrote for an error message: short, and on one line."""
    text = str(value)
    text = text if len(text) <= MAX_QUOTED else f"{text[:MAX_QUOTED]}..."
    return text if text.isprintable() else repr(text)


def unknown_setting(key: str) -> str:
    """Return the error message for a key that does not exist."""
    if key in RENAMED:
        return f"{key} is now called {RENAMED[key]}."
    section, _, name = key.rpartition(".")
    name = name.strip().lower().replace("-", "_")
    same = [known for known in user_settings() if known.endswith(f".{name}") and "[" not in known]
    nearest = max(same, key=lambda known: SequenceMatcher(None, known, key.lower()).ratio(), default=None)
    has_typo = nearest and SequenceMatcher(None, nearest.partition(".")[0], section.lower()).ratio() > 0.7
    meant = nearest if has_typo else OTHER_NAMES.get(name) or nearest or _most_similar(key)
    if not section and name in sections():
        meant = name
    if meant:
        return f"Unknown setting {quoted(key)}. Did you mean {meant}?"
    prefix = f"{section}." if section in sections() else ""
    names = dict.fromkeys(
        known.removeprefix(prefix).split(".")[0] for known in user_settings() if known.startswith(prefix)
    )
    return f"Unknown setting {quoted(key)}. Use one of: {', '.join(names)}."


def _most_similar(key: str) -> str | None:
    """Return the setting or section whose name is like `key`, part by part, or None if there is none."""
    parts = key.lower().split(".")

    def similarity(known: str) -> float:
        return min(SequenceMatcher(None, *pair).ratio() for pair in zip(parts, known.split("."), strict=True))

    comparable = [known for known in (*user_settings(), *sections()) if known.count(".") == key.count(".")]
    best = max(comparable, key=similarity, default=key)
    return best if comparable and similarity(best) >= MIN_SIMILARITY else None
