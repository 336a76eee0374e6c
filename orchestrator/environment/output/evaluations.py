"""The file `evaluations.jsonl` in a run's report folder. `tessera eval` adds lines to it, and the report shows them."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path

from pydantic import TypeAdapter

NAME = "evaluations.jsonl"
COLUMNS = ("task or file", "size", "metric", "model", "base model")


@dataclass(frozen=True)
class Figure:
    """One metric of a task or a file."""

    task: str
    metric: str
    size: str
    value: float
    stderr: float | None = None
    base: float | None = None
    """The value of the pretrained model that the training has started from."""
    base_stderr: float | None = None
    step: int = 0

    @property
    def cells(self) -> tuple[str, ...]:
        """The figure's row in a table with `COLUMNS`."""
        return self.task, self.size, self.metric, _shown(self.value, self.stderr), _shown(self.base, self.base_stderr)


def _shown(value: float | None, stderr: float | None) -> str:
    """Format a value with its standard error, if it has one. A missing value is a dash."""
    if value is None:
        return "–"
    return f"{value:.4g}" + ("" if stderr is None else f" ± {stderr:.2g}")


def add_figures(folder: Path, figures: Iterable[Figure]) -> None:
    """Add figures to the file. Raises OSError."""
    with (folder / NAME).open("a", encoding="utf-8") as file:
        file.write("".join(f"{json.dumps(asdict(figure))}\n" for figure in figures))


def read_figures(folder: Path) -> list[Figure]:
    """Return the newest result of each measurement. Skip damaged lines, so that the report can still be written."""
    newest = {}
    with contextlib.suppress(OSError):
        lines = (folder / NAME).read_bytes().splitlines()
        reader = TypeAdapter(Figure)
        for line in lines:
            with contextlib.suppress(ValueError):
                figure = reader.validate_json(line)
                newest[figure.step, figure.task, figure.size, figure.metric] = figure
    return list(newest.values())
