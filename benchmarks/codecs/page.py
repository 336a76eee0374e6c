"""Writes the results of a study into a page: a table, and a picture beside the page."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from benchmarks.codecs.picture import draw_results
from benchmarks.codecs.results import COLUMNS, CodecResult

END_MARK = "<!-- end of results -->"


def start_mark(study: str) -> str:
    """Return the line of a page after which the results of a study begin."""
    return f"<!-- results: {study} -->"


def split_page(path: Path, study: str) -> tuple[str, str, str]:
    """Return the text before, between and after the marks of a study. Raises SystemExit if the page lacks them."""
    head, start, rest = (path.read_text() if path.is_file() else "").partition(start_mark(study))
    between, end, tail = rest.partition(END_MARK)
    if not end:
        raise SystemExit(f"--docs {path}: add the lines {start_mark(study)} and {END_MARK} where the results belong.")
    return head + start, between, end + tail


def write_page(
    path: Path, study: str, title: str, cells: Sequence[Sequence[str]], results: Sequence[CodecResult]
) -> None:
    """Replace what is between the marks of a study, and write its picture. Raises as `split_page`."""
    head, _, tail = split_page(path, study)
    lines = [" | ".join(row) for row in (COLUMNS, ["---"] * len(COLUMNS), *cells)]
    table = "\n".join(f"| {line} |" for line in lines)
    picture = f"images/codecs-{study}.svg"
    (path.parent / picture).parent.mkdir(exist_ok=True)
    (path.parent / picture).write_text(draw_results(results) + "\n")
    path.write_text(f"{head}\n{title}:\n\n{table}\n\n![Loss of the codecs above that of dense]({picture})\n{tail}")
