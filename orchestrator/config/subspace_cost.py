"""What a user is told about `model.subspace`."""

from __future__ import annotations


def subspace_warning(channels: int) -> str:
    """Return what a subspace of this many channels costs. benchmarks/studies/open_runs.md has the evidence."""
    return (
        f"With model.subspace={channels}, this model probably learns like a much smaller one: tiny models with a "
        "subspace have matched plain ones of a fifth to a third of their size. `tessera trial` measures it."
    )
