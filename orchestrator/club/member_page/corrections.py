"""The corrections and choices that were made on a member's page. Hers and those of each API key are kept apart.

Every change ends with `_tidy`, which deletes all copies of what she has removed, replaced or withdrawn.
"""

from __future__ import annotations

import contextlib
import logging
import shutil
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.member_page.conversations import Conversation, chats_locked, judged_conversations, rewrite
from orchestrator.club.member_page.jobs import Jobs
from orchestrator.club.member_page.retractions import FeedbackFile, Retractions
from orchestrator.club.member_page.verdicts import Verdicts, holding
from orchestrator.club.versions.contributions import Contribution, Contributions, State, takes_files
from orchestrator.club.versions.feedback import FOLDER, Feedback, Judgement, judgement_of, read_lines, write_lines
from orchestrator.club.versions.file_check import check_file, offer_file
from orchestrator.club.versions.withdrawn import erase_cached, erase_withdrawn
from orchestrator.environment.output.console import PlainConsole
from orchestrator.inference.gateway.keys import KeyFile, KeyFileError

log = logging.getLogger("tessera.page")
NAME_LENGTH = 16
"""The length of a judgement's name, and of the beginning of a key's hash that names its folder."""


class _DeviceFeedback(Feedback):
    """That of one key, in a folder beside the member's own."""

    def __init__(self, folder: Path, owner: str) -> None:
        super().__init__(folder)
        self.folder = folder / f"{FOLDER}.{owner[:NAME_LENGTH]}"


class Corrections:
    """Its methods raise ValueError and OSError. An `owner` is the hash of a key, or empty for the member herself."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def of(self, owner: str) -> Feedback:
        """Return the files of one owner."""
        return _DeviceFeedback(self._folder, owner) if owner else Feedback(self._folder)

    def _owners(self) -> list[str]:
        return ["", *sorted(path.suffix[1:] for path in self._folder.glob(f"{FOLDER}.*") if path.is_dir())]

    def files(self) -> list[Path]:
        """Return those of all owners that are not sent yet."""
        return [path for owner in self._owners() for path in self.of(owner).files()]

    def items(self, keys: KeyFile) -> list[dict[str, Any]]:
        """Return the judgements as `Feedback.items` does, each with its `owner` and the name of that `device`."""
        devices = {"": ""}
        with contextlib.suppress(KeyFileError):
            devices |= {one.hash[:NAME_LENGTH]: one.name + " (revoked)" * bool(one.revoked) for one in keys.read()}
        return [
            item | {"name": owner + item["name"], "owner": owner, "device": devices.get(owner, "an unknown key")}
            for owner in self._owners()
            for item in self.of(owner).items()
        ]

    def add(self, owner: str, turns: Sequence[Mapping[str, str]], better: str, worse: str | None) -> None:
        """Store a judgement with as many of its earlier turns as can be learned with it."""
        self.replace(self.of(owner), turns, better, worse, ())

    def replace(
        self,
        feedback: Feedback,
        turns: Sequence[Mapping[str, str]],
        better: str,
        worse: str | None,
        replaced: Collection[Judgement],
    ) -> None:
        """Do the same in a conversation, which knows the judgements that the new one replaces."""
        with chats_locked(self._folder):
            before = feedback.items()
            new = feedback.add(turns, better, worse)
            now = feedback.items()
            removed = [*replaced, *(one for one in before if one not in now)]
            self._tidy(feedback, [one for one in removed if one != new])

    def drop(self, name: str, only_of: str | None = None) -> None:
        """Delete the one with a name that `items` has given. With `only_of`, it must be that owner's."""
        owner = name[:-NAME_LENGTH]
        if owner not in self._owners() or (only_of is not None and owner != only_of[:NAME_LENGTH]):
            raise FileNotFoundError(name)
        feedback = self.of(owner)
        with chats_locked(self._folder):
            self._tidy(feedback, [one for one in feedback.items() if one["name"] == name[-NAME_LENGTH:]])

    def made_in(self, feedback: Feedback, path: Path) -> list[Judgement]:
        """Return the judgements that belong to the conversation in a file, and to no other one."""
        others = {
            other: one for other, one in judged_conversations(self._folder).items() if other.parent == path.parent
        }
        conversation = others.pop(path, None)
        return [] if conversation is None else Verdicts(feedback).made_in(conversation, others.values())

    def drop_those_of(self, feedback: Feedback, path: Path, *, keeps_contributed: bool = False) -> None:
        """Take back the judgements of a conversation that is to be deleted."""
        with chats_locked(self._folder):
            made = self.made_in(feedback, path)
            self._tidy(feedback, [one for one in made if not (keeps_contributed and "code" in one)])

    def offer(self, club: ClubFolder, path: Path, field: str) -> Contribution:
        """Offer any file as `offer_file` does. One of feedback is put aside afterwards."""
        feedback = next((one for one in map(self.of, self._owners()) if one.has(path)), None)
        if feedback is None:
            return offer_file(club, path, field)
        with chats_locked(self._folder):
            self._tidy()
            return _send(club, feedback, path)

    def contribute(self, club: ClubFolder) -> None:
        """Offer all files to the club."""
        with chats_locked(self._folder):
            self._tidy()
            for feedback in map(self.of, self._owners()):
                for path in feedback.files():
                    _send(club, feedback, path)

    def withdraw(self, known: Contributions, contribution: Contribution) -> list[str]:
        """Withdraw any file, and delete its copies. Return a sentence on each other contribution that this changes."""
        with chats_locked(self._folder):
            known.withdraw(contribution)
            return self._tidy()

    def tidy(self) -> list[str]:
        """Delete what an editor, another machine, a backup or a stored copy still has of what was taken back.

        Return a sentence on each contribution that this changes.
        """
        with chats_locked(self._folder):
            return self._tidy()

    def tidy_or_warn(self) -> None:
        """Do the same for a caller that has to work with a damaged folder or a full disk, too."""
        try:
            for sentence in self.tidy():
                log.warning("%s", sentence)
        except (ValueError, OSError) as error:
            log.warning("%s may still have text that was removed or withdrawn: %s", self._folder, error)

    def _tidy(self, owner: Feedback | None = None, removed: Sequence[Judgement] = ()) -> list[str]:
        """`removed` are judgements of `owner`. The caller holds the lock."""
        club = ClubFolder.at(self._folder)
        known = Contributions(club) if club is not None and takes_files(club) else None
        offered = {one.code: one for one in known.all() if one.is_own} if known else {}
        withdrawn = {code for code, one in offered.items() if one.state is State.WITHDRAWN}

        retracted = list(removed)
        stored = {}
        files = []
        for feedback, path, code in self._stored_files():
            stored[path] = lines = read_lines(path)
            if code in withdrawn:
                retracted += map(judgement_of, lines)
                continue
            if owner is not None and feedback.folder == owner.folder:
                names = {one["name"] for one in removed if one.get("code", "") == code}
                lines = [line for line in lines if judgement_of(line)["name"] not in names]
            files.append(FeedbackFile(path, lines, is_sent=bool(code)))
        conversations = judged_conversations(self._folder)
        retractions = Retractions(files, conversations.values(), retracted)
        left = {file.path: retractions.lines(file) for file in files}

        # What tells that a text was taken back goes last, so that the next call finishes one that was killed.
        sentences = []
        for feedback, path, code in sorted(self._stored_files(), key=lambda one: bool(one[2])):
            if path not in left or left[path] == stored[path]:
                continue
            if club is not None and code in offered:
                sentences.append(_replace(club, feedback, offered[code], left[path]))
                withdrawn.add(code)
            else:
                write_lines(path, left[path])
        for path, conversation in conversations.items():
            if (cleaned := retractions.conversation(conversation)) != conversation:
                rewrite(path, cleaned)
        for unfinished in (*self._folder.glob(f"{FOLDER}*/.*.tmp"), *self._folder.glob("chat.*/*/.*.json.*.tmp")):
            (shutil.rmtree if unfinished.is_dir() else Path.unlink)(unfinished)  # a killed command has left it
        if club is not None and known is not None:
            self._erase(club, withdrawn, offered)
        return sentences

    def _stored_files(self) -> Iterator[tuple[Feedback, Path, str]]:
        """Yield each file with its owner and its code. An owner's unsent ones come last, and have no code."""
        for feedback in map(self.of, self._owners()):
            for path, code in (feedback.sent_files() | dict.fromkeys(feedback.files(), "")).items():
                yield feedback, path, code

    def _erase(self, club: ClubFolder, codes: Collection[str], offered: Mapping[str, Contribution]) -> None:
        known = Contributions(club)
        codes = {one.code for one in known.all() if one.code in codes and one.state is State.WITHDRAWN}
        for _, path, code in self._stored_files():
            if code in codes:
                erase_cached(club, path, offered[code].field)
                path.unlink()
        erase_withdrawn(club, known)
        jobs = Jobs(self._folder)
        job = jobs.view("file")  # its output has samples
        if job and job["state"] != "running" and any(code in line for line in job["lines"] for code in codes):
            jobs.forget("file")


def replaced_by(feedback: Feedback, conversation: Conversation, place: int, *, is_correction: bool) -> list[Judgement]:
    """Return the judgements of one kind that hold for an exchange, and which a new one thus replaces."""
    held = holding(conversation, Verdicts(feedback).judgements())
    return [one for at, _, one in held if at == place and (one["worse"] is None) == is_correction]


def _send(club: ClubFolder, feedback: Feedback, path: Path) -> Contribution:
    if not read_lines(path):
        raise ValueError(f"{path} has nothing to contribute.")
    feedback.shorten(path)
    offered = offer_file(club, path, check_file(club, path, "text", 0, PlainConsole(quiet=True)))
    feedback.mark_sent(path, offered.code)
    return offered


def _replace(club: ClubFolder, feedback: Feedback, old: Contribution, lines: Sequence[str]) -> str:
    """Withdraw a contribution, and offer what is left of it. Return a sentence that says so."""
    sentence = f"{old.code} had text that you have taken back, so it is withdrawn."
    if lines:
        sentence += " " + _offer_again(club, feedback, old, lines)
    Contributions(club).withdraw(old)
    return sentence


def _offer_again(club: ClubFolder, feedback: Feedback, old: Contribution, lines: Sequence[str]) -> str:
    if old.state is not State.DECLINED:
        with (
            tempfile.TemporaryDirectory(prefix=".", suffix=".tmp", dir=feedback.folder) as folder,
            contextlib.suppress(ValueError),
        ):
            draft = Path(folder, old.file)
            write_lines(draft, lines)
            return f"Its other rows are offered as {_send(club, feedback, draft).code}."
    unsent = feedback.folder / old.file
    write_lines(unsent, [*lines, *read_lines(unsent)])
    return "Its other rows are among those that you have not contributed."
