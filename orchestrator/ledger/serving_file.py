"""The file `serving.jsonl` of a run's report: which run it is of, and one line for each page of signed totals.

The file is replaced as a whole, so it grows with API keys and participants, and not with requests.
"""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

from actors.interface.tallies import Row, Tally, TallyBook, Witness
from orchestrator.environment.output.files import write_atomic
from orchestrator.migrations.reports import completed_row
from orchestrator.telemetry.records.genesis import LedgerError, RunIdentity

NAME = "serving.jsonl"
PATTERN = "serving*.jsonl"
FORMAT = "tessera.serving/1"
_ROW = {one.name: {"int": int}.get(str(one.type), str) for one in fields(Row)}


@dataclass
class ServingRecords:
    """The content of a file. No signature is checked."""

    path: Path
    run: RunIdentity
    tallies: dict[int, Tally] = field(default_factory=dict)
    """The tallies, by the number of their line."""
    damaged: list[int] = field(default_factory=list)
    """Numbers of lines that are no record."""


def read_serving(path: Path) -> ServingRecords:
    """Return the content of a file. Raises LedgerError if it does not say of which run it is."""
    try:
        return parse_serving(path.read_bytes(), path)
    except OSError as error:
        raise LedgerError(f"{path} cannot be read: {error.strerror or error}.") from None


def parse_serving(data: bytes, path: Path) -> ServingRecords:
    """Return the serving records in the bytes of a file.

    Raises LedgerError if they do not say of which run they are.
    """
    try:
        lines = [(number, text) for number, text in enumerate(data.splitlines(), 1) if text.strip()]
        head = json.loads(lines[0][1])
        if head["format"] != FORMAT:
            raise LedgerError(f"{path} has the format {head['format']!r}, and this Tessera reads {FORMAT}.")
        records = ServingRecords(path, RunIdentity(*(_typed(head[one.name], str) for one in fields(RunIdentity))))
    except LedgerError:
        raise
    except ValueError, LookupError, TypeError, RecursionError:
        raise LedgerError(f"The first line of {path} does not say of which run its records are.") from None
    for number, text in lines[1:]:
        try:
            records.tallies[number] = _tally(json.loads(text))
        except ValueError, LookupError, TypeError, RecursionError:
            records.damaged.append(number)
    return records


def _tally(line: Any) -> Tally:
    stored = map(completed_row, _typed(line["rows"], list))
    rows = [{name: _typed(row[name], kind) for name, kind in _ROW.items()} for row in stored]
    return Tally(
        _typed(line["signer"], str),
        _typed(line["page"], str),
        _typed(line["number"], int),
        tuple(Row(Witness(row.pop("witness")), **row) for row in rows),
        bytes.fromhex(line["signature"]),
    )


def _typed(value: Any, kind: type) -> Any:
    if type(value) is not kind or (isinstance(value, int) and abs(value) >= 1 << 63):
        raise TypeError(f"{kind.__name__} expected")
    if isinstance(value, str):
        value.encode()  # half of a character cannot be signed
    return value


def add_tallies(folder: Path, tallies: Iterable[Tally], run: RunIdentity | None = None, name: str = NAME) -> None:
    """Put newer tallies into the file of a folder. Raises OSError.

    run: of the tallies. The file of another one is renamed. None: the run of the file, which must exist.
    """
    path = folder / name
    book = TallyBook()
    try:
        old = read_serving(path)
    except LedgerError as error:
        if run is None:
            raise OSError(str(error)) from None
        old = None
    if old is not None and run in (None, old.run):
        run = old.run
        tallies = [*old.tallies.values(), *tallies]
    elif path.exists() and (old is None or old.tallies):
        names = (path.with_name(f"{path.stem}.{number}{path.suffix}") for number in itertools.count(1))
        path.rename(next(one for one in names if not one.exists()))
    assert run is not None
    for tally in tallies:
        book.add(tally)
    write_atomic(path, serving_text(run, book.since()))


def serving_text(run: RunIdentity, tallies: Iterable[Tally]) -> str:
    """Return the content of a file with these tallies."""
    lines = [{"format": FORMAT, **asdict(run)}]
    lines += [asdict(tally) | {"signature": tally.signature.hex()} for tally in tallies]
    return "".join(f"{json.dumps(line)}\n" for line in lines)


def counted_requests(folder: Path, run: RunIdentity) -> tuple[int, int]:
    """Return the requests and the written tokens that gateways have counted, without checking any signature."""
    book = TallyBook()
    for path in folder.glob(PATTERN):
        with contextlib.suppress(LedgerError):  # `tessera verify` names such a file
            records = read_serving(path)
            for tally in records.tallies.values() if records.run == run else ():
                book.add(tally)
    rows = [row for tally in book.since() for row in tally.rows if row.witness is Witness.GATEWAY and row.stage == 0]
    return sum(row.requests for row in rows), sum(row.new_tokens for row in rows)
