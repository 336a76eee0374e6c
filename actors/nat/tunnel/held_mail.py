"""Mail that a relay holds for members who are not connected at the same time, such as labs whose jobs are queued.

The relay keeps the newest letter of each member in memory, and cannot read it. After the token `MAIL` and the same
proof as for attaching:

    member: `N`, and the N bytes of its letter
    relay: `PEER N`, and N bytes, for each other member's letter; then an empty line
"""

from __future__ import annotations

import asyncio

from actors.nat.tunnel.protocol import SILENCE_S, read_line, write_line

MAX_LETTER_BYTES = 256 << 10
MAX_LETTERS = 128
"""With more, the oldest one is dropped. Its sender still has what was in it."""


class HeldMail:
    """The relay's side."""

    def __init__(self) -> None:
        self._letters: dict[str, bytes] = {}
        """By the sender's peer id, the oldest first."""

    def exchange(self, sender: str, letter: bytes) -> dict[str, bytes]:
        """Keep a letter in place of its sender's last one, and return those of the others."""
        self._letters.pop(sender, None)
        if len(self._letters) >= MAX_LETTERS:
            del self._letters[next(iter(self._letters))]
        others = dict(self._letters)
        self._letters[sender] = letter
        return others

    async def answer(self, sender: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a proven member. Raises OSError and ValueError."""
        letter = await _read_letter(reader, await read_line(reader))
        for peer_id, other in self.exchange(sender, letter).items():
            await _write_letter(writer, f"{peer_id} ", other)
        writer.write(b"\n")
        await read_line(reader)  # closing now could discard what is still on its way


async def exchange(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, letter: bytes) -> dict[str, bytes]:
    """Be the member: leave a letter, and return the others by their senders. Raises OSError and ValueError."""
    await _write_letter(writer, "", letter)
    letters: dict[str, bytes] = {}
    for _ in range(MAX_LETTERS):
        if not (line := await read_line(reader)):
            write_line(writer, "")
            return letters
        sender, size = line.split()
        letters[sender] = await _read_letter(reader, size)
    raise ValueError("it sends too many letters")


async def _write_letter(writer: asyncio.StreamWriter, prefix: str, letter: bytes) -> None:
    writer.write(f"{prefix}{len(letter)}\n".encode() + letter)
    async with asyncio.timeout(SILENCE_S):
        await writer.drain()


async def _read_letter(reader: asyncio.StreamReader, size: str) -> bytes:
    if not 0 <= int(size) <= MAX_LETTER_BYTES:
        raise ValueError(f"a letter may have at most {MAX_LETTER_BYTES:,} bytes")
    try:
        async with asyncio.timeout(SILENCE_S):
            return await reader.readexactly(int(size))
    except asyncio.IncompleteReadError:
        raise ConnectionResetError("the connection has ended within a letter") from None
