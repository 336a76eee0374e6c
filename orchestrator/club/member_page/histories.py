"""Finds the conversations of a visitor. Each key has its own, and the member's depend on no key."""

from __future__ import annotations

import contextlib
import threading
from datetime import datetime
from pathlib import Path

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.member_page.access import Visitor
from orchestrator.club.member_page.chats import Chat
from orchestrator.club.member_page.conversations import FOLDER, Conversations
from orchestrator.club.member_page.corrections import Corrections
from orchestrator.club.member_page.verdicts import Verdicts
from orchestrator.inference.gateway.keys import KeyFile, KeyFileError, key_hash

MACHINE_KEY = "machine"
"""A key with this name stands for the member herself if `EARLIER_FOLDERS` lists its folder. Others may be anybody's."""
EARLIER_FOLDERS = "earlier.folders"
"""Beside the owners' folders, the file that lists those which were there before it."""


class Histories:
    """Any thread may call its methods, which raise ValueError and OSError.

    Args:
        folder: the member's.
        keys: her API keys.
    """

    def __init__(self, folder: Path, keys: KeyFile) -> None:
        self._folder = folder
        self._keys = keys
        self._lock = threading.Lock()
        self._earlier_folders: list[str] | None = None
        self._known_keys: set[str] = set()

    def titles(self, visitor: Visitor) -> list[tuple[str, str]]:
        """Return the name and the first question of each of her conversations, the newest first."""
        found: dict[str, tuple[float, str]] = {}
        for owner in self._owners(visitor):
            store = Conversations(self._folder, owner)
            for name, title in store.titles().items():
                with contextlib.suppress(FileNotFoundError):  # another tab has deleted it
                    found.setdefault(name, (store.path(name).stat().st_mtime, title))
        return [(name, title) for name, (_, title) in sorted(found.items(), key=lambda item: -item[1][0])]

    def chat(self, visitor: Visitor, name: str) -> Chat:
        """Return one of her conversations, which may be new."""
        owners = self._owners(visitor)
        owner = next((one for one in owners if Conversations(self._folder, one).path(name).exists()), visitor.owner)
        return Chat(Conversations(self._folder, owner), name, Verdicts(Corrections(self._folder).of(owner)))

    def _owners(self, visitor: Visitor) -> list[str]:
        """The member also has what was stored under the key in her browser, and under each key that stood for her."""
        with self._lock:
            if self._earlier_folders is None:
                self._earlier_folders = self._list_earlier_folders()
            if visitor.key and key_hash(visitor.key) not in self._known_keys:
                self._take_over_name(visitor)
            earlier = self._earlier_folders
        owners = [visitor.owner]
        if not visitor.runs_commands:
            return owners
        if visitor.key:
            owners.append(key_hash(visitor.key))
        with contextlib.suppress(KeyFileError):  # her other conversations need no key
            hashes = (key.hash for key in self._keys.read() if key.name == MACHINE_KEY)
            owners += [one for one in hashes if Conversations(self._folder, one).folder.name in earlier]
        return owners

    def _list_earlier_folders(self) -> list[str]:
        """The list is written before the first conversation is stored beside those folders, and never again."""
        path = self._folder / FOLDER / EARLIER_FOLDERS
        if path.exists():
            return path.read_text().split()
        Conversations(self._folder, "").take_over(MACHINE_KEY, since=0.0)
        names = [folder.name for folder in path.parent.glob("*") if folder.is_dir()]
        with contextlib.suppress(OSError):  # a full disk must not hide her history
            path.parent.mkdir(mode=0o700, exist_ok=True)
            with atomic_write(path) as file:
                file.write("\n".join(names).encode())
        return names

    def _take_over_name(self, visitor: Visitor) -> None:
        *earlier, own = (key for key in self._keys.read() if key.name == visitor.account)
        since = datetime.fromisoformat(own.created).timestamp() if earlier else 0.0
        Conversations(self._folder, key_hash(visitor.key)).take_over(visitor.account, since)
        self._known_keys.add(key_hash(visitor.key))
