"""A member's corrections of answers, and her choices between two. They stay at home until she contributes them.

They are ordinary files of conversations and of pairs, which she can also edit.
"""

from __future__ import annotations

import contextlib
import io
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from checkpoint.format.hashing import digest
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.versions.lengths import CorrectionLength
from orchestrator.data.formats.encodings import as_utf8

# In a member's folder.
FOLDER = "chat.feedback"
CORRECTIONS = "corrections.jsonl"
PAIRS = "pairs.jsonl"

MAX_BYTES = 16 << 20

Judgement = dict[str, Any]
"""A line of one of these files, as `judgement_of` describes it."""


class Feedback:
    """What a member has not sent yet. Its methods raise ValueError and OSError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / FOLDER

    def files(self) -> list[Path]:
        """Return those that have anything."""
        return [path for path in (self.folder / CORRECTIONS, self.folder / PAIRS) if read_lines(path)]

    def add(self, turns: Sequence[Mapping[str, str]], better: str, worse: str | None = None) -> Judgement:
        """Store and return the answer that a conversation should have had, alone or beside a `worse` one.

        It replaces an earlier judgement of the same conversation. A long conversation loses its first turns.
        """
        if not turns or turns[-1]["role"] != "user" or not better.strip() or better == worse:
            raise ValueError("A judgement needs a question, and an answer that is not empty and not the same.")
        answer = {"role": "assistant", "content": better}
        if worse is None:  # the earlier answers are the model's own, so they are not learned
            context = [{**one, "weight": 0} if one["role"] == "assistant" else dict(one) for one in turns]
            row: dict[str, Any] = {"messages": [*context, answer]}
        else:
            row = {"prompt": list(turns), "chosen": [answer], "rejected": [{"role": "assistant", "content": worse}]}
        path = self.folder / (CORRECTIONS if worse is None else PAIRS)
        said = [one["content"] for one in turns]
        line = line_of(CorrectionLength(self.folder.parent).fitted(row))
        is_shortened = len(judgement_of(line)["context"]) < len(turns)
        # An earlier judgement of a long conversation may have kept more turns of it, or fewer.
        same = [said[start:] for start in range(len(said))] if is_shortened else [said]
        earlier = [one for one in _checked_lines(path) if judgement_of(one).get("context") not in same]
        write_lines(path, [*earlier, line])
        return judgement_of(line)

    def items(self) -> list[Judgement]:
        """Return the judgements that are not sent yet."""
        return [judgement_of(line) for path in self.files() for line in read_lines(path)]

    def sent_files(self) -> dict[Path, str]:
        """Return the copies of the files that were contributed, each with its code, the oldest first."""
        found = []
        for name in (CORRECTIONS, PAIRS):
            for path in self.folder.glob(f"sent-*-{name}"):
                with contextlib.suppress(FileNotFoundError):  # it has just been withdrawn
                    found.append((path.stat().st_mtime, path, path.name.removeprefix("sent-").removesuffix(f"-{name}")))
        return {path: code for _, path, code in sorted(found)}

    def sent_items(self) -> list[Judgement]:
        """Return the judgements that were contributed, each with the `code` of its file."""
        sent = self.sent_files().items()
        return [judgement_of(line) | {"code": code} for path, code in sent for line in read_lines(path)]

    def revision(self) -> str:
        """Return a text that changes with the files."""
        states = []
        for path in sorted(self.folder.glob("*.jsonl")):
            with contextlib.suppress(FileNotFoundError):  # it has just been contributed
                found = path.stat()
                states.append((path.name, found.st_ino, found.st_mtime_ns, found.st_size))
        return digest(repr(states).encode())[:16]

    def has(self, path: Path) -> bool:
        """Whether a path names one of the files that are not sent yet."""
        return path.resolve().parent == self.folder.resolve() and path.name in (CORRECTIONS, PAIRS)

    def shorten(self, path: Path) -> None:
        """Fit the lines of a file that were edited, or stored for another length, as `add` would."""
        length = CorrectionLength(self.folder.parent)
        write_lines(path, [_fitted(line, length) for line in _checked_lines(path)])

    def mark_sent(self, path: Path, code: str) -> None:
        """Put a file aside once it is contributed. Later judgements then make a new one."""
        path.replace(self.folder / f"sent-{code}-{path.name}")


def write_lines(path: Path, lines: Sequence[str]) -> None:
    """Replace a file of judgements. Raises ValueError, OSError."""
    data = "".join(f"{line}\n" for line in lines).encode(errors="surrogateescape")
    if len(data) > MAX_BYTES:
        raise ValueError(f"{path.name} is full. Contribute it first.")
    path.parent.mkdir(mode=0o700, exist_ok=True)
    with atomic_write(path) as file:
        file.write(data)


def read_lines(path: Path) -> list[str]:
    """Return those of a file, which an editor may have saved in another encoding.

    Bytes that are no UTF-8 are written back as they are.
    """
    with contextlib.suppress(FileNotFoundError):
        content = as_utf8(io.BytesIO(path.read_bytes())).read()
        return [line.decode(errors="surrogateescape") for line in content.splitlines() if line.strip()]
    return []


def _checked_lines(path: Path) -> list[str]:
    """Return the lines of a file that gets further ones. With two encodings in it, no editor could fix it."""
    lines = read_lines(path)
    if re.search("[\0\udc80-\udcff]", "".join(lines)):  # UTF-16 without a byte order mark, or invalid bytes
        raise ValueError(f"{path} is not in UTF-8 any more. Open it in your editor, and save it as UTF-8.")
    return lines


def line_of(row: Mapping[str, Any]) -> str:
    """Return a row as it is stored."""
    return json.dumps(row, ensure_ascii=False).encode(errors="replace").decode()


def _fitted(line: str, length: CorrectionLength) -> str:
    """Return a line that was edited, or stored in another form, as `add` would. The check names a broken one."""
    with contextlib.suppress(ValueError, LookupError, TypeError):
        row = json.loads(line)
        return line if (shorter := length.fitted(row)) == row else line_of(shorter)
    return line


def judgement_of(line: str) -> Judgement:
    """Return a line's `name`, `context` and `question`, and its `better` and `worse` answer.

    `asked` has the turns of the context that are not the model's. A line that somebody has edited beyond recognition
    has no context. It is shown as it is, and is kept.
    """
    stored = line.encode(errors="surrogateescape")
    line = stored.decode(errors="replace")
    item: dict[str, Any] = {"name": digest(stored)[:16], "question": line, "better": ""}
    with contextlib.suppress(ValueError, LookupError, TypeError):
        row = json.loads(line)
        *context, better = row["messages"] if "messages" in row else [*row["prompt"], *row["chosen"]]
        worse = str(row["rejected"][0]["content"]) if "rejected" in row else None
        said = [str(one["content"]) for one in context]
        asked = [str(one["content"]) for one in context if one["role"] != "assistant"]
        answers = {"better": str(better["content"]), "worse": worse}
        return item | {"context": said, "asked": asked, "question": said[-1]} | answers
    return item
