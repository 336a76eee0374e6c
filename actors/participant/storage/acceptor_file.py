"""The votes of a participant on its disk: a Paxos acceptor's promises and accepted values outlive its process."""

from __future__ import annotations

import hashlib
from pathlib import Path

from actors.steps.consensus.acceptor_state import AcceptorState
from actors.transport.wire.errors import WireError
from actors.transport.wire.fields import Budget, converter_for
from actors.transport.wire.schema import pack, unpack
from checkpoint.storage.atomic_file import atomic_write, fsync_folder

FORMAT = 5
"""Version of the file's content. Goes up with every change of `AcceptorState` or `Decision`."""
_CONVERTER = converter_for(AcceptorState)
_HASH_BYTES = 16


class AcceptorFileError(Exception):
    """What can be wrong with an acceptor file; the message names the file.

    AcceptorFileError
     ├── AcceptorStaleError   it holds an older state, and can be neither replaced nor deleted
     └── AcceptorLostError    there is a file, but its state cannot be read
    """


class AcceptorStaleError(AcceptorFileError):
    """The file holds an older state, and can be neither replaced nor deleted."""


class AcceptorLostError(AcceptorFileError):
    """There is a file, but its state cannot be read: its owner may have voted, and must not vote as the same voter."""


class AcceptorFile:
    """One file in the participant's folder.

    Args:
        path: of the file.
        run_id: the state of another run is ignored.
    """

    def __init__(self, path: Path, run_id: str) -> None:
        self._path, self._run_id = path, run_id

    def write(self, state: AcceptorState) -> None:
        """Replace the state; it is on disk when this returns.

        Raises OSError if it cannot be written. Then the older state is deleted, because a process that remembers only
        that could vote twice, while one that remembers nothing becomes a new voter. Raises AcceptorStaleError if it
        cannot be deleted either: then the state must not be sent to other participants.
        """
        try:
            data = pack({"format": FORMAT, "run_id": self._run_id, "state": _CONVERTER.pack(state, Budget())})
            with atomic_write(self._path) as file:
                file.write(_digest(data) + data)
        except (OSError, WireError) as error:
            try:
                self.delete()
            except OSError as worse:
                raise AcceptorStaleError(
                    f"{self._path} can be neither replaced ({error}) nor deleted ({worse})"
                ) from None
            raise OSError(str(error)) from None

    def read(self) -> AcceptorState | None:
        """Return the state of an earlier process, None if there is none of this run. Raises AcceptorLostError."""
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise AcceptorLostError(f"{self._path} cannot be read: {error}") from None
        digest, data = content[:_HASH_BYTES], content[_HASH_BYTES:]
        if _digest(data) != digest:
            raise AcceptorLostError(f"{self._path} is {'damaged' if content else 'empty'}")
        try:
            plain = unpack(data)
            if plain.get("run_id") != self._run_id:
                return None
            if plain.get("format") != FORMAT:
                found = plain.get("format", 1)
                raise AcceptorLostError(f"{self._path} has format {found}, and this Tessera reads format {FORMAT}")
            state: AcceptorState = _CONVERTER.unpack(plain.get("state"), Budget())
        except WireError as error:
            raise AcceptorLostError(f"{self._path} is damaged: {error.detail}") from None
        return state

    def delete(self) -> None:
        """Delete the state, because its owner has left the run."""
        self._path.unlink(missing_ok=True)
        fsync_folder(self._path.parent)


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=_HASH_BYTES).digest()
