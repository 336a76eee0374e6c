"""The limits of one row, which bound the memory that reading a file of any size takes."""

from __future__ import annotations

from orchestrator.data.errors import DataError

MAX_ROW_BYTES = 64 * 2**20
"""A row is parsed whole, which takes up to six times its size."""
MAX_VALUES = 2_000_000
"""Texts, commas and brackets in a row of JSON. Each may become an object of 60 bytes."""
MAX_NESTING = 100
"""Levels of lists and objects in a row of JSON."""


def row_too_large(place: str, cause: str = "") -> DataError:
    """Return the error for a row above the limit. `cause` is another possible fix."""
    return DataError(
        f"{place} begins a row of more than {MAX_ROW_BYTES >> 20} MiB, which is the limit; {cause}divide it into "
        "several rows, or save its text as a text file."
    )


def too_deep(place: str) -> DataError:
    """Return the error for a row that is nested too deeply."""
    return DataError(f"{place} is nested more than {MAX_NESTING} levels deep, which is the limit; remove the row.")
