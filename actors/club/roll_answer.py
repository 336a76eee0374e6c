"""Whoever answers at a club's relay passes on what each lab has last said of itself. The readers check the words."""

from __future__ import annotations

import contextlib
from pathlib import Path

PRESENT = b"present\n"
"""The mark that begins a lab's word, and the answer with one word on each line."""
WORDS = "present.labs"
"""A folder in a `joined_folder`, with the newest word of each member that has called there."""
MAX_WORD_BYTES = 48 << 10
"""A word usually has less than 1 KB, but it lists the rollbacks of its run. A lab whose word is dropped is absent."""
MAX_WORDS = 128
MAX_ANSWER_BYTES = 8 * MAX_WORD_BYTES
"""Enough for the words of eight labs, and less than a frame."""


def roll_answer(folder: Path, peer_id: str, request: bytes) -> bytes:
    """Store an authenticated member's word, and return the words of all. The member repeats its call."""
    word = request.removeprefix(PRESENT)
    words = folder / WORDS
    with contextlib.suppress(OSError):  # a word is out of date after a crash, so it is not synced
        words.mkdir(exist_ok=True)
        if len(word) <= MAX_WORD_BYTES and b"\n" not in word:
            draft = words / f".{peer_id}"
            draft.write_bytes(word)
            draft.replace(words / peer_id)
    found = []
    room = MAX_ANSWER_BYTES
    for path in sorted(words.glob("[0-9a-f]*"))[:MAX_WORDS]:
        with contextlib.suppress(OSError):
            if len(stored := path.read_bytes()) <= room:
                room -= len(stored)
                found.append(stored)
    return PRESENT + b"\n".join(found)
