"""The corrections and choices that were made on a member's page. Hers and those of each API key are kept apart."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.versions.contributions import Contribution, Contributions, State
from orchestrator.club.versions.feedback import FOLDER, Feedback
from orchestrator.club.versions.file_check import offer_file
from orchestrator.environment.output.console import PlainConsole
from orchestrator.inference.gateway.keys import KeyFile, KeyFileError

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
        self.of(owner).add(turns, better, worse)

    def drop(self, name: str, only_of: str | None = None) -> None:
        """Delete the one with a name that `items` has given. With `only_of`, it must be that owner's."""
        owner = name[:-NAME_LENGTH]
        if owner not in self._owners() or (only_of is not None and owner != only_of[:NAME_LENGTH]):
            raise FileNotFoundError(name)
        self.of(owner).drop(name[-NAME_LENGTH:])

    def offer(self, club: ClubFolder, path: Path, field: str) -> Contribution:
        """Offer any file as `offer_file` does. A device's newer corrections replace only its own earlier ones."""
        devices = (self.of(owner) for owner in self._owners()[1:])
        device = next((one for one in devices if one.folder.resolve() == path.resolve().parent), None)
        if device is None:
            return offer_file(club, path, field, 0, PlainConsole(quiet=True))
        known = Contributions(club)
        own = {one.code: one for one in known.all() if one.is_own and one.state in (State.WAITING, State.ACCEPTED)}
        outdated = device.outdated_by(path, own)
        device.prepare(path, outdated)
        offered = offer_file(club, path, field, 0, PlainConsole(quiet=True))
        for code in outdated:
            if code != offered.code:
                known.withdraw(own[code])
        device.mark_sent(path, offered.code)
        return offered

    def contribute(self, club: ClubFolder) -> None:
        """Offer all files to the club."""
        for path in self.files():
            self.offer(club, path, "text")
