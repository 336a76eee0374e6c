"""Reads the file in which a machine's user has allowed custom code to run."""

from __future__ import annotations

from collections.abc import Sequence


def agreed_lines(lines: Sequence[str]) -> set[str]:
    """Return the stored lines, each also as that of a block: earlier releases wrote a block without its kind."""
    return {*lines, *(f"block {line}" for line in lines)}
