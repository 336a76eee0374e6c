"""What one trial of a device has found. People send it to others, so it names no person, machine or folder."""

from __future__ import annotations

import math
import os
import platform
import re
from dataclasses import dataclass, field

NOT_FINITE = 1e30
"""The value that stands for a difference that is no number, which JSON cannot hold."""
# Matches `'/home/a b/x'` and `/tmp/x`, but neither `and/or` nor `https://host/x`.
PATH = re.compile(r"""(['"])/.*?\1|(?<![\w:/])/\S+""")


def without_personal_details(message: str) -> str:
    """Return the first line of a message, without paths and the names of user and machine."""
    line = PATH.sub("PATH", message.strip().partition("\n")[0])
    for name in filter(None, (platform.node(), os.environ.get("USER"))):
        line = re.sub(rf"\b{re.escape(name)}\b", "NAME", line)
    return line[:500].removesuffix(".")


@dataclass
class TrialResult:
    """The result of one trial."""

    name: str
    differences: dict[str, float] = field(default_factory=dict)
    """The largest relative difference from the CPU, for each thing that was compared."""
    wrong: list[str] = field(default_factory=list)
    """The things that differ by more than rounding explains."""
    measured: dict[str, str | float] = field(default_factory=dict)
    error: str = ""
    skipped: str = ""
    """The reason why the trial was left out."""
    unusable: str = ""
    """Why torch cannot use the device at all, and what fixes that. It may name folders, so no report has it."""

    def compare(self, what: str, difference: float, limit: float) -> None:
        """Record a difference from the CPU."""
        difference = difference if math.isfinite(difference) else NOT_FINITE
        self.differences[what] = max(difference, self.differences.get(what, 0.0))
        if difference > limit and what not in self.wrong:
            self.wrong.append(what)

    def fail(self, message: str) -> None:
        """Record the first line of an error."""
        self.error = without_personal_details(message)

    @property
    def verdict(self) -> str:
        """One word for the result."""
        if self.wrong:
            return "wrong"
        if self.error:
            return "failed"
        return "skipped" if self.skipped else "ok"

    def __str__(self) -> str:
        differences = ", ".join(f"{what} {self.differences[what]:.1g}" for what in self.wrong or self.differences)
        measured = ", ".join(f"{what}={value}" for what, value in self.measured.items())
        parts = (differences and f"difference from the CPU: {differences}", measured, self.error, self.skipped)
        return "; ".join(filter(None, parts))
