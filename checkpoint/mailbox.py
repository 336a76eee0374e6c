"""The files through which participants and trustees exchange messages.

A *trustee* holds a share of the keys of encrypted checkpoints, and answers requests for them. The two sides exchange
files (*mail*) in the store, which both reach from behind any router. A club's *log* is its numbered record of entries,
and a *wish* is a file by which a member tells its own participant what to fetch or keep.

trust/requests/<name>                  for keys
trust/answers/<request>/<name>
trust/runs/<run>/genesis-<name>        signed by the owner
trust/runs/<run>/view-<number>-<name>  the decision that has ended a view
t0000-c0000000120/proof-<name>         the decision or the member that names this manifest
log/<name>                             the charters of a club, and what its trustees' programs tell each other

Anybody who can write to the store can add files, so readers check each. Names end at random, so that nobody can take
one first.

On the members' disks, two kinds of names mark mail that is deleted again:

e<entry>-...    it matters until the club's log has gone past this entry
ask-<code>-...  a participant's request or an answer to it. It matters while the asker has `wishes/ask-<code>`

For example, `e0000000012-...` may go once the log has reached entry 13. `until` makes such a prefix, and `is_past`
tests both kinds.
"""

from __future__ import annotations

import contextlib
import json
import re
import secrets
from collections.abc import Collection, Container, Iterable, Iterator

from checkpoint.format.hashing import digest
from checkpoint.format.strict_json import Fields, JsonObject, MalformedError, VersionMismatchError, encode
from checkpoint.storage.store import Store

TRUST = "trust"
REQUESTS = f"{TRUST}/requests"
PROOF = "proof-"
VERSION = 1
MAX_BYTES = 4 << 20
LOG = "log"
REACHED = "wishes/entry-"
"""The prefix of a member's own file whose name says which entry its log has reached. The member takes no mail of
earlier entries."""
ASKING = "wishes/ask-"
LIFETIME = 64
"""A request to a club lapses after this many entries of its log."""
_PASSING = re.compile(r"e(?P<entry>\d{10})-|ask-(?P<code>[0-9a-f]{20})-")


def until(entry: int) -> str:
    """Return the prefix of a file that matters until the log has gone past an entry."""
    return f"e{entry:010}-"


def passing_prefix(path: str) -> str:
    """Return the prefix that marks a file as temporary mail; empty for a permanent file. An answer inherits it."""
    match = _PASSING.match(path.rpartition("/")[2])
    return match[0] if match else ""


def reached_entry(paths: Iterable[str]) -> int:
    """Return how far the log of a member has come, given its files."""
    numbers = (path.removeprefix(REACHED) for path in paths if path.startswith(REACHED))
    return max((int(number) for number in numbers if number.isdecimal()), default=0)


def is_past(path: str, entry: int, asking: Container[str] | None = None) -> bool:
    """Whether a mail file is no longer needed. A file without one of the two prefixes is needed for ever.

    `entry` is the entry that the club's log has reached. `asking` has the paths of all present members' wishes. If it
    is None, `ask-` mail counts as needed.
    """
    match = _PASSING.match(path.rpartition("/")[2])
    if match is None:
        return False
    if match["entry"]:
        return int(match["entry"]) < entry
    return asking is not None and ASKING + match["code"] not in asking


def answers_folder(request: str) -> str:
    """Return where the answers to the request with this code are."""
    return f"{TRUST}/answers/{request}"


def run_folder(run: str) -> str:
    """Return where the genesis and the changes of view of a run are."""
    return f"{TRUST}/runs/{run}"


def post(store: Store, folder: str, files: Iterable[tuple[str, bytes]]) -> None:
    """Add files to a folder, unless it has them. Each has a prefix for its name, and its content. Raises StoreError."""
    existing = store.files(folder)
    for prefix, data in files:
        stem = f"{folder}/{prefix}{digest(data)[:16]}"
        if not any(path.startswith(stem) and read(store, path) == data for path in existing):
            store.create(f"{stem}-{secrets.token_hex(8)}", data)


def listed(store: Store, folder: str, prefix: str = "", skip: Collection[str] = ()) -> list[str]:
    """Return the files of a folder whose names begin with `prefix`, without too large ones. Raises StoreError."""
    files = store.files(folder)
    named = (path for path in files if path.startswith(f"{folder}/{prefix}") and path not in skip)
    return sorted(path for path in named if files[path].size <= MAX_BYTES and "/." not in path)


def read(store: Store, path: str) -> bytes:
    """Return a file; nothing if it was deleted. Raises StoreError."""
    with contextlib.suppress(FileNotFoundError):
        return store.read(path, 0, MAX_BYTES)
    return b""


def contents(store: Store, folder: str, prefix: str = "") -> Iterator[bytes]:
    """Yield what the files of `listed` contain. Raises StoreError."""
    return (read(store, path) for path in listed(store, folder, prefix))


def changed_files(store: Store, folder: str, prefix: str = "") -> list[str]:
    """Return the files of `listed` whose content does not have the hash in their name. Raises StoreError."""
    return [path for path in listed(store, folder, prefix) if digest(read(store, path))[:16] not in path]


def document(kind: str, fields: JsonObject) -> bytes:
    """Encode fields as a file of this kind. A signature of the fields covers the same bytes."""
    return encode({"format": f"tessera-{kind}", "version": VERSION, **fields})


def open_document(kind: str, data: bytes) -> Fields:
    """Return the fields of a `document`. E-mail may have wrapped its lines, or put text around it. Raises
    MalformedError."""
    try:
        text = data.decode(json.detect_encoding(data), "replace")
        value = json.loads(text[text.find("{") : text.rfind("}") + 1].replace("\r", "").replace("\n", ""))
    except ValueError, RecursionError:
        raise MalformedError("it is not JSON, or not whole") from None
    if not isinstance(value, dict) or value.pop("format", None) != f"tessera-{kind}":
        raise MalformedError("it is another kind of file")
    fields = Fields(value, "the file")
    if (version := fields.integer("version", 0, 1 << 31)) != VERSION:
        raise VersionMismatchError(version, VERSION)
    return fields


def binary(fields: Fields, name: str) -> bytes:
    """Return a hexadecimal field. Raises MalformedError."""
    try:
        return bytes.fromhex(fields.text(name, MAX_BYTES))
    except ValueError:
        raise MalformedError(f"its {name!r} is missing or damaged") from None
