"""The corrections and choices that were made on a member's page. Hers and those of each API key are kept apart."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from rich.console import Console

from checkpoint.storage.store import Store
from orchestrator.data.config import DataConfig
from orchestrator.data.tokens.prompts import PromptEncoder
from orchestrator.gateway.keys import KeyFile, KeyFileError
from orchestrator.gateway.long_chats import newest_turns
from orchestrator.hosting.folder.club_folder import ClubFolder
from orchestrator.hosting.versions.feedback import Feedback
from orchestrator.hosting.versions.file_check import CHAT_TOKENS, offer_file
from orchestrator.saved.saved_tokenizer import load_tokenizer, stored_tokenizer

DEVICES = "chat.devices"
"""In a member's folder. It has a folder for each key, named by the beginning of its hash."""
NAME_LENGTH = 16


class Corrections:
    """Its methods raise ValueError and OSError. An `owner` is the hash of a key, or empty for the member herself."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def _of(self, owner: str) -> Feedback:
        return Feedback(self._folder / DEVICES / owner[:NAME_LENGTH] if owner else self._folder)

    def _owners(self) -> list[str]:
        return ["", *sorted(path.name for path in (self._folder / DEVICES).glob("*") if path.is_dir())]

    def files(self) -> list[Path]:
        """Return those of all owners that are not sent yet."""
        return [path for owner in self._owners() for path in self._of(owner).files()]

    def items(self, keys: KeyFile) -> list[dict[str, Any]]:
        """Return the judgements as `Feedback.items` does, each with its `owner` and the name of that `device`."""
        devices = {"": ""}
        with contextlib.suppress(KeyFileError):
            devices |= {one.hash[:NAME_LENGTH]: one.name + " (revoked)" * bool(one.revoked) for one in keys.read()}
        return [
            item | {"name": owner + item["name"], "owner": owner, "device": devices.get(owner, "an unknown key")}
            for owner in self._owners()
            for item in self._of(owner).items()
        ]

    def add(self, owner: str, turns: Sequence[Mapping[str, str]], better: str, worse: str | None) -> None:
        """Store a judgement with as many of its earlier turns as can be learned with it."""
        feedback = self._of(owner)
        _check_encoding(feedback)
        kept = _learnable(self._folder, turns, [better] if worse is None else [better, worse])
        feedback.folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        feedback.add(kept, better, worse)

    def drop(self, name: str, only_of: str | None = None) -> None:
        """Delete the one with a name that `items` has given. With `only_of`, it must be that owner's."""
        owner = name[:-NAME_LENGTH]
        if owner not in self._owners() or (only_of is not None and owner != only_of[:NAME_LENGTH]):
            raise FileNotFoundError(name)
        _check_encoding(self._of(owner))
        self._of(owner).drop(name[-NAME_LENGTH:])

    def mark_sent(self, path: Path, code: str) -> None:
        """Put a file aside once it is contributed, if it is one of these and `offer_file` has not done so."""
        for owner in self._owners():
            if path.exists():
                self._of(owner).mark_sent(path, code)

    def contribute(self, club: ClubFolder) -> None:
        """Offer all files to the club."""
        for path in self.files():
            self.mark_sent(path, offer_file(club, path, "text", 0, Console(quiet=True)).code)


def _check_encoding(feedback: Feedback) -> None:
    """Writing a file again that an editor has saved in another encoding would destroy its letters."""
    for path in feedback.files():
        try:
            is_utf8 = "\0" not in path.read_bytes().decode()
        except UnicodeDecodeError:
            is_utf8 = False
        if not is_utf8:
            raise ValueError(f"{path} is no longer in UTF-8, so it was left alone. Save it as UTF-8, and try again.")


def _learnable(folder: Path, turns: Sequence[Mapping[str, str]], answers: list[str]) -> list[Mapping[str, str]]:
    """Leave out the oldest turns, since a conversation that is longer than a row would lose its end: the answer."""

    @cache
    def encoder() -> PromptEncoder | None:
        if (club := ClubFolder.at(folder)) is None:
            return None
        hashed = club.notice.data.tokenizer_hash
        data = DataConfig(tokenizer=stored_tokenizer(club.url, hashed), tokenizer_hash=hashed)
        return PromptEncoder(load_tokenizer(Store.open(club.url), data))

    def fits_with(answer: str, places: list[int]) -> bool:
        messages = [*(turns[place] for place in places), {"role": "assistant", "content": answer}]
        is_short = len(str(messages).encode(errors="replace")) < CHAT_TOKENS // 2  # no token is shorter than a byte
        if is_short or (found := encoder()) is None:
            return True
        return len(found.chat_ids(messages, add_generation_prompt=False)) <= CHAT_TOKENS

    def fits(places: list[int]) -> bool:
        return all(fits_with(answer, places) for answer in answers)

    places, _ = newest_turns([one["role"] for one in turns], fits)
    if not fits(places):
        raise ValueError(f"The question and this answer are too long to be learned: over {CHAT_TOKENS:,} tokens.")
    return [turns[place] for place in places]
