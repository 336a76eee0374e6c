"""Reads the table that says who gets the shares of which participants. Each run gives a person another key."""

from __future__ import annotations

import csv
import io
import re
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

from orchestrator.data.formats.encodings import as_utf8

MAX_BYTES = 4 << 20
COLUMNS = ("participant", "payee")
_KEY = re.compile(r"[0-9a-f]{16,64}")


@dataclass
class Payees:
    """Rules of the form: a name, `run/name`, a pattern of those with `*`, or the beginning of a key -> a payee."""

    path: str = ""
    rules: list[tuple[int, str, str]] = field(default_factory=list)
    """Line, participant and payee."""
    _matched: dict[int, set[str]] = field(default_factory=dict)
    """Line -> peer ids."""

    def of(self, run_id: str, name: str, peer_id: str) -> str:
        """Return the payee of a participant; empty without one. Raises ValueError if it has two."""
        found = [rule for rule in self.rules if _matches(rule[1].lower(), run_id.lower(), name.lower(), peer_id)]
        for line, _, _ in found:
            self._matched.setdefault(line, set()).add(peer_id)
        if other := next((rule for rule in found if rule[2] != found[0][2]), None):
            raise ValueError(f"{self.path}: lines {found[0][0]} and {other[0]} give {name} two payees. Keep one.")
        return found[0][2] if found else ""

    def doubts(self) -> Iterator[str]:
        """Yield a sentence for each line that has matched nobody, or by one name the keys of several runs."""
        for line, who, _ in self.rules:
            where = f"Line {line} of {self.path} names {who!r}"
            keys = len(self._matched.get(line, ()))
            if not keys:
                yield f"{where}, which is no contributor."
            elif keys > 1 and not set(who) & set("*?[/"):
                yield f"{where}, which {keys} keys are called. If they are not of one person, write RUN/{who}."


def _matches(pattern: str, run_id: str, name: str, peer_id: str) -> bool:
    if _KEY.fullmatch(pattern) and peer_id.startswith(pattern):
        return True
    text = f"{run_id}/{name}" if "/" in pattern else name  # or `lab_*` would be everybody of the run `lab_2`
    return text == pattern or fnmatchcase(text, pattern)


def read_payees(path: str) -> Payees:
    """Read a CSV file with the columns `participant` and `payee`. Raises ValueError."""
    try:
        with Path(path).expanduser().open("rb") as file:
            content = as_utf8(file, path).read(MAX_BYTES + 1)
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror or error}.") from None
    if len(content) > MAX_BYTES:
        raise ValueError(f"{path} is larger than {MAX_BYTES >> 20} MiB, so it is no table of payees.")
    try:
        text = content.decode()
    except UnicodeDecodeError:
        raise ValueError(f"{path} is not UTF-8, so names could be misread. Save it as CSV UTF-8.") from None
    for delimiter in ",;\t|":
        if (rules := _rules(text, delimiter, path)) is not None:
            return Payees(path, rules)
    raise ValueError(f"{path} needs a line with the columns {' and '.join(COLUMNS)}, as in `{','.join(COLUMNS)}`.")


def _rules(text: str, delimiter: str, path: str) -> list[tuple[int, str, str]] | None:
    """Return the rows below the header; None if there is none with this delimiter."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True)
    places: list[int] = []
    rules = []
    width = 0
    try:
        for row in reader:
            cells = [" ".join(unicodedata.normalize("NFC", cell).split()) for cell in row]
            if set(COLUMNS) <= set(names := [cell.lower() for cell in cells]):
                places, width = [names.index(name) for name in COLUMNS], len(cells)
            elif places and any(cells) and not cells[0].startswith("#"):
                who, payee = (cells[place] if place < len(cells) else "" for place in places)
                if any(cells[width:]):
                    raise ValueError(f"Line {reader.line_num} of {path} has too many cells. Put the payee in quotes.")
                if not (who and payee):
                    raise ValueError(f"Line {reader.line_num} of {path} has no {COLUMNS[bool(who)]}.")
                rules.append((reader.line_num, who, payee))
    except csv.Error as error:
        raise ValueError(f"Line {reader.line_num} of {path} is not CSV: {error}.") from None
    return rules if places else None
