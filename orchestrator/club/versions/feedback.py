"""A member's corrections of answers, and her choices between two. They stay at home until she contributes them.

They are ordinary files of conversations and of pairs, which she can also edit.
"""

from __future__ import annotations

import contextlib
import io
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from checkpoint.format.hashing import digest
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.artifacts.saved.saved_tokenizer import stored_tokenizer
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.data.config import DataConfig
from orchestrator.data.formats.encodings import as_utf8
from orchestrator.data.rows.conversations import Conversation
from orchestrator.data.tokens.answers import ConversationEncoder
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.tokenised import TokenizerChoice
from orchestrator.inference.gateway.long_chats import newest_turns
from orchestrator.run.preparation.data_sizes import USUAL_LENGTH

# In a member's folder.
FOLDER = "chat.feedback"
CORRECTIONS = "corrections.jsonl"
PAIRS = "pairs.jsonl"

MAX_BYTES = 16 << 20

Row = dict[str, Any]
_TEMPLATE_TOKENS = 100
"""What a template may write besides the turns, such as its own system prompt."""


class Feedback:
    """What a member has not sent yet. Its methods raise ValueError and OSError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / FOLDER

    def files(self) -> list[Path]:
        """Return those that have anything."""
        return [path for path in (self.folder / CORRECTIONS, self.folder / PAIRS) if _lines(path)]

    def add(self, turns: Sequence[Mapping[str, str]], better: str, worse: str | None = None) -> None:
        """Store the answer that a conversation should have had, alone or beside a `worse` one.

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
        line = _line(CorrectionLength(self.folder.parent).fitted(row))
        context = _item(line)["context"]
        # An earlier judgement of a long conversation may have kept more turns of it, or fewer.
        same = [said] if len(context) == len(said) else [said[start:] for start in range(len(said))]
        earlier = [one for one in _checked_lines(path) if _item(one).get("context") not in same]
        self._write(path, [*earlier, line])

    def items(self) -> list[dict[str, Any]]:
        """Return each judgement with its `name`, `context` and `question`, and its `better` and `worse` answer.

        `asked` has the turns of the context that are not the model's.
        """
        return [_item(line) for path in self.files() for line in _lines(path)]

    def sent_items(self) -> list[dict[str, Any]]:
        """Return the same for those that were contributed."""
        return [_item(line) for path in sorted(self.folder.glob("sent-*.jsonl")) for line in _lines(path)]

    def revision(self) -> str:
        """Return a text that changes with the files."""
        states = []
        for path in sorted(self.folder.glob("*.jsonl")):
            with contextlib.suppress(FileNotFoundError):  # it has just been contributed
                found = path.stat()
                states.append((path.name, found.st_ino, found.st_mtime_ns, found.st_size))
        return digest(repr(states).encode())[:16]

    def drop(self, name: str) -> None:
        """Delete one."""
        for path in self.files():
            self._write(path, [line for line in _lines(path) if _item(line)["name"] != name])

    def outdated_by(self, path: Path, offered: Iterable[str]) -> list[str]:
        """Return the codes of the contributed files that judge a conversation which this file judges anew."""
        judged = set(map(_context, _lines(path))) - {None} if self._has(path) else set()
        return [code for code in offered if judged and judged & set(map(_context, _lines(self._sent(path, code))))]

    def prepare(self, path: Path, outdated: Iterable[str]) -> None:
        """Make a file ready to be contributed, if it is one of these. It takes over what is valid of `outdated`."""
        if not self._has(path):
            return
        length = CorrectionLength(self.folder.parent)
        lines = [_fitted(line, length) for line in _checked_lines(path)]
        for code in outdated:
            judged = set(map(_context, lines)) - {None}
            lines = [line for line in _checked_lines(self._sent(path, code)) if _context(line) not in judged] + lines
        self._write(path, lines)

    def mark_sent(self, path: Path, code: str) -> None:
        """Put a file aside once it is contributed, if it is one of these. Later judgements then make a new one."""
        if self._has(path):
            path.replace(self._sent(path, code))

    def _has(self, path: Path) -> bool:
        return path.resolve().parent == self.folder.resolve() and path.name in (CORRECTIONS, PAIRS)

    def _sent(self, path: Path, code: str) -> Path:
        return self.folder / f"sent-{code}-{path.name}"

    def _write(self, path: Path, lines: Sequence[str]) -> None:
        data = "".join(f"{line}\n" for line in lines).encode(errors="surrogateescape")
        if len(data) > MAX_BYTES:
            raise ValueError(f"{path.name} is full. Contribute it first.")
        self.folder.mkdir(mode=0o700, exist_ok=True)
        with atomic_write(path) as file:
            file.write(data)


def _lines(path: Path) -> list[str]:
    """An editor may have saved the file in another encoding. Bytes that are no UTF-8 are written back as they are."""
    with contextlib.suppress(FileNotFoundError):
        content = as_utf8(io.BytesIO(path.read_bytes())).read()
        return [line.decode(errors="surrogateescape") for line in content.splitlines() if line.strip()]
    return []


def _checked_lines(path: Path) -> list[str]:
    """Return the lines of a file that gets further ones. With two encodings in it, no editor could fix it."""
    lines = _lines(path)
    if re.search("[\0\udc80-\udcff]", "".join(lines)):  # UTF-16 without a byte order mark, or invalid bytes
        raise ValueError(f"{path} is not in UTF-8 any more. Open it in your editor, and save it as UTF-8.")
    return lines


def _line(row: Mapping[str, Any]) -> str:
    return json.dumps(row, ensure_ascii=False).encode(errors="replace").decode()


def _fitted(line: str, length: CorrectionLength) -> str:
    """Return a line that was edited, or stored by an earlier release, as `add` would. The check names a broken one."""
    with contextlib.suppress(ValueError, LookupError, TypeError):
        row = json.loads(line)
        return line if (shorter := length.fitted(row)) == row else _line(shorter)
    return line


def _context(line: str) -> str | None:
    return None if (said := _item(line).get("context")) is None else json.dumps(said)


def _item(line: str) -> dict[str, Any]:
    """A line that somebody has edited beyond recognition is shown as it is, and is kept."""
    stored = line.encode(errors="surrogateescape")
    line = stored.decode(errors="replace")
    item: dict[str, Any] = {"name": digest(stored)[:16], "question": line, "better": ""}
    with contextlib.suppress(ValueError, LookupError, TypeError):
        row = json.loads(line)
        *context, better = row["messages"] if "messages" in row else [*row["prompt"], *row["chosen"]]
        worse = row["rejected"][0]["content"] if "rejected" in row else None
        said = [one["content"] for one in context]
        asked = [str(one["content"]) for one in context if one["role"] != "assistant"]
        answers = {"better": better["content"], "worse": worse}
        return item | {"context": said, "asked": asked, "question": said[-1]} | answers
    return item


# Keeps a correction or a choice short enough to be learned. A training run cuts a conversation at its end.


class CorrectionLength:
    """Measures with the tokenizer of the club in a member's folder. Its methods raise ValueError and OSError."""

    def __init__(self, folder: Path) -> None:
        self._club = ClubFolder.at(folder)
        settings = {} if self._club is None else self._club.notice.settings
        wanted = max(USUAL_LENGTH, settings.get("train.seq_len", 0))
        bounds = (settings.get("model.max_positions"), settings.get("model.sliding_window"), wanted)
        self._limit: int = min(filter(None, bounds))
        """The length that `train.seq_len=auto` grants any conversation."""

    def fitted(self, row: Row) -> Row:
        """Return a row of `Feedback` without as many of its oldest exchanges as is needed. Its system prompt stays."""
        if len(json.dumps(row, ensure_ascii=False).encode(errors="replace")) + _TEMPLATE_TOKENS <= self._limit:
            return row  # no token is shorter than a byte
        key = "messages" if "messages" in row else "prompt"
        roles = [turn["role"] for turn in row[key]]

        def with_only(places: list[int]) -> Row:
            return row | {key: [row[key][place] for place in places]}

        places, _ = newest_turns(roles, lambda places: self._fits(with_only(places)))
        shortened = with_only(places)
        if not self._fits(shortened):
            what = "The system prompt, this question" if "system" in roles else "This question"
            raise ValueError(
                f"{what} and its answer have more than {self._limit:,} tokens, which a training run would cut. "
                "Ask more briefly, or shorten the answer."
            )
        return shortened

    def _fits(self, row: Row) -> bool:
        sides = [row["messages"]] if "messages" in row else [row["prompt"] + row[one] for one in ("chosen", "rejected")]
        turns = ([{"role": one["role"], "content": one["content"]} for one in side] for side in sides)
        return all(self._count(Conversation(one, [len(one) - 1], None, "The chat")) <= self._limit for one in turns)

    @cached_property
    def _count(self) -> Callable[[Conversation], int]:
        data = DataConfig()
        if self._club is not None:
            hashed = self._club.notice.data.tokenizer_hash
            data = DataConfig(tokenizer=stored_tokenizer(self._club.url, hashed), tokenizer_hash=hashed)
        encoder = ConversationEncoder(ChatTokenizer(TokenizerChoice(data).make(())))
        return lambda conversation: len(encoder.encode(conversation))
