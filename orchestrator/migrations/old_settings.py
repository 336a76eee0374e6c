"""Reads the configs that users have written for earlier releases, and says what to write today.

`loading.load` makes one `OldSettings` for each config. It passes each source through `renamed` and the merged settings
through `with_new_values`, and then prints the single `warning`.

A *source* is one origin of settings, such as the file or the command line. For example, `model.width=256` becomes
`model.hidden_size=256`. Values are translated only if the config `is_old`, except for a -1 that meant no commit or
timeline, and the codec's ratio of a model with `model.subspace` (see `subspace.py`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from orchestrator.migrations.setting_names import NEW_NAMES, RETIRED
from orchestrator.migrations.subspace import SUBSPACE, has_subspace, sending_all_channels

_REFERENCE = re.compile(r"(?:(?<=\$\{)|(?<=\$\{oc\.select:))[\w.]+(?=[},])")
"""The key in a reference to another setting: `model.width` in `${model.width}` or `${oc.select:model.width,64}`."""


class OldSettings:
    """Translates the sources of one config, and collects what the user is told about them."""

    def __init__(self) -> None:
        self._changes: dict[str, str] = {}
        """What the user has written -> what to write instead."""
        self._implied: list[str] = []
        self._retired: dict[str, str] = {}
        """A deleted setting that the user has written -> why it is ignored."""
        self._has_subspace = False

    @property
    def is_old(self) -> bool:
        """Whether a setting has an old name or value, so that the config was written for the first release."""
        return bool(self._changes)

    def renamed(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the settings of one source with their new names."""
        renamed: dict[str, Any] = {}
        self._retired |= {key: reason for key, reason in RETIRED.items() if key in given}
        if SUBSPACE in given:
            self._has_subspace = has_subspace(given)
        for key, value in given.items():
            if key in RETIRED:
                continue
            new = self._new_name(key)
            renamed[new] = (
                _REFERENCE.sub(lambda match: self._new_name(match[0]), value) if type(value) is str else value
            )
        return renamed

    def _new_name(self, key: str) -> str:
        if key in NEW_NAMES:
            self._changes[key] = NEW_NAMES[key]
        return NEW_NAMES.get(key, key)

    def with_new_values(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Translate old values that are out of range today, such as -1 for no commit, and return all settings."""
        settings = sending_all_channels(given) if self._has_subspace else dict(given)
        if settings != given:
            self._retired[SUBSPACE] = f"{RETIRED[SUBSPACE]}, so write codec.ratio=6, with which this run sends them all"

        def change(key: str, value: Any, instead: str = "") -> None:
            self._changes[f"{key}={settings.pop(key)}"] = f"{instead or key}={'' if value is None else value}"
            settings[instead or key] = value

        for key in ("checkpoint.resume_commit", "checkpoint.resume_timeline"):
            if _number(settings.get(key)) == -1:
                change(key, None)
        if not self.is_old:  # in any other config, the values below are mistakes
            return settings
        if settings.get("checkpoint.resume_commit") is None and settings.get("checkpoint.resume_timeline") is not None:
            change("checkpoint.resume_timeline", None)
        if _number(settings.get("optimizer.max_grad_norm")) < 0:
            change("optimizer.max_grad_norm", 0)
        if _number(settings.get("layout.max_model_share")) > 1:
            change("layout.max_model_share", 1)
        if _number(settings.get("train.validation_microbatches")) == 0:
            change("train.validation_microbatches", 0, "train.validate_every")
        # Without `bpe`, the size has no effect, so it may be raised into today's range.
        if _number(settings.get("data.vocab_size")) < 257 and settings.get("data.tokenizer") != "bpe":
            change("data.vocab_size", 257)
        if "emulate.allow" not in settings and any(_is_emulated(key, value) for key, value in settings.items()):
            settings["emulate.allow"] = True
            self.imply("emulate.allow=true, because `tessera train` emulated links too")
        return settings

    def imply(self, sentence: str) -> None:
        """Note a setting that the config did not need then, with the reason."""
        if sentence not in self._implied:
            self._implied.append(sentence)

    def warning(self) -> str:
        """Return one line with all that was translated; empty if nothing was."""
        changes = ", ".join(f"{old} -> {new}" for old, new in self._changes.items())
        parts = []
        if self.is_old:
            parts.append(f"These settings of Tessera 0.1 still work, but are now written otherwise: {changes}.")
        if self._implied:
            parts.append(f"To train as then, this run has {'; and '.join(self._implied)}. Add that to the config.")
        parts += [f"Remove {key}, which is ignored: {reason}." for key, reason in sorted(self._retired.items())]
        return f"tessera: warning: {' '.join(parts)}\n" if parts else ""


def _number(value: Any) -> float:
    """Return the number in a setting's text; NaN, which no comparison is true for, without one."""
    try:
        return float(value)
    except TypeError, ValueError, OverflowError:
        return float("nan")


def _is_emulated(key: str, value: Any) -> bool:
    return key.startswith("emulate.") and bool(value) and _number(value) != 0
