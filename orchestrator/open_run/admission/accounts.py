"""`public.accounts`: who may contribute, if not everybody.

A plug-in is an entry point in the group `tessera.accounts`. It is called once with its argument, and returns an
`AccountCheck`. The door calls that for each request, so it has to answer at once, for example from a cache.
"""

from __future__ import annotations

import csv
import logging
import re
from collections.abc import Callable
from pathlib import Path

from orchestrator.config.run_config import ConfigError
from orchestrator.data.formats.encodings import decoded
from orchestrator.open_run.admission.door import folded
from orchestrator.open_run.admission.messages import MAX_NAME_BYTES, name_error
from sharding.parts import PartError, load_part

log = logging.getLogger("tessera.door")
AccountCheck = Callable[[str, str], str]
"""Takes a public name, and the account's public key in hex, which the machine has proven to have. Returns why it may
not contribute, or an empty text."""
_KEY = re.compile(r"[0-9a-f]{64}")
_TITLES = {
    "name": re.compile(r"(your )?((public|user|nick)?[ _]?name|user)"),
    "key": re.compile(r"(your )?(public|account)?[ _]?key"),
}


def account_check(setting: str, notify: Callable[[str], None] = log.warning) -> AccountCheck:
    """Return the check that `public.accounts` names. `notify` is told of problems of a list. Raises ConfigError."""
    name, _, argument = setting.partition(":")
    if not setting:
        return lambda name, key: ""
    if name == "list":
        return AccountList(Path(argument).expanduser(), notify)
    try:
        check: AccountCheck = load_part("account", name)(argument)
    except PartError as error:
        raise ConfigError(f"public.accounts: {error}") from None
    return check


class AccountList:
    """A text file with a name, a key or both on each line. It is read again when it changes.

    A name without a key belongs to the first account that is admitted with it. `#` begins a comment, and so does what
    follows a name and a key. A table may have a header, and further columns.

    Args:
        path: of the file.
        notify: called once with each problem that does not keep the run from starting.
    """

    def __init__(self, path: Path, notify: Callable[[str], None] = log.warning) -> None:
        self._path = path
        self._notify = notify
        self._version: object = None
        self._problem = ""
        self._listed: set[tuple[str, str]] = set()
        try:
            self._read()
        except (OSError, ValueError) as error:
            why = error.strerror if isinstance(error, OSError) else error
            raise ConfigError(f"public.accounts: {path} cannot be used: {why}.") from None

    def __call__(self, name: str, key: str) -> str:
        """Return why an account is not listed; empty if it is."""
        try:
            self._read()
            self._problem = ""
        except (OSError, ValueError) as error:
            if str(error) != self._problem:
                self._notify(f"The list of accounts stays as it was, since {self._path} cannot be used: {error}")
            self._problem = str(error)
        if self._listed & {(folded(name), key), (folded(name), ""), ("", key)}:
            return ""
        return f"it takes only listed accounts. Send its owner your name and key: {name} {key}"

    def _read(self) -> None:
        found = self._path.stat()
        if (version := (found.st_mtime_ns, found.st_size)) == self._version:
            return
        text = decoded(self._path.read_bytes())
        self._version = version
        lines = [(number, line.partition("#")[0]) for number, line in enumerate(text.splitlines(), 1)]
        lines = [(number, line) for number, line in lines if _words(line)]
        columns = _columns(lines[0][1]) if lines else {}
        listed = set()
        useless = []
        for number, line in lines[bool(columns) :]:
            name, key = _entry(number, line, columns)
            if (name and name_error(name)) or (key and not _KEY.fullmatch(key)):
                useless.append(number)
            elif name or key:
                listed.add((name, key))
        self._listed = listed
        if useless:
            others = f" The same holds for {len(useless) - 1:,} more." if useless[1:] else ""
            self._notify(
                f"In {self._path}, line {useless[0]} admits nobody. A name has up to {MAX_NAME_BYTES} letters, digits, "
                f"hyphens and underscores, and a key has 64 hex digits.{others}"
            )


def _words(line: str) -> list[str]:
    return [folded(word) for word in re.split(r'[\s,;:"]+', line) if word]


def _cells(line: str) -> list[str]:
    """Return the cells of a table's row, or the words of a line that has no delimiter."""
    delimiter = next((mark for mark in "\t,;" if mark in re.sub('"[^"]*"', "", line)), None)
    if delimiter is None:
        return _words(line)
    try:
        return [folded(cell.strip()) for cell in next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))]
    except csv.Error:
        return _words(line)


def _columns(line: str) -> dict[str, int]:
    """Return the places of `name` and `key` if a line is a header."""
    cells = _cells(line)
    if len(cells) < 2 or any(map(_KEY.fullmatch, _words(line))):
        return {}
    columns: dict[str, int] = {}
    for place, cell in enumerate(cells):
        for column, title in _TITLES.items():
            if title.fullmatch(cell):
                columns.setdefault(column, place)
    return columns


def _entry(number: int, line: str, columns: dict[str, int]) -> tuple[str, str]:
    """Return the name and the key of a line, of which one may be empty. Raises ValueError."""
    words = _words(line)
    keys = [word for word in words if _KEY.fullmatch(word)]
    if columns and re.search("[\t,;]", line):
        cells = dict(enumerate(_cells(line)))
        name, key = (cells.get(columns.get(column, -1), "") for column in _TITLES)
        return name, key or "".join(keys)
    names = [word for word in words if word not in keys]
    first, *others = _cells(line)
    has_notes = first in names and any(cell and cell not in keys and name_error(cell) for cell in others)
    if has_notes or (keys and words.index(keys[0]) == 1):  # the rest is a note
        names = names[:1]
    if len(keys) > 1 or len(names) > 1:
        raise ValueError(f"line {number} has more than one name and one key. Put # before a note")
    return "".join(names), "".join(keys)
