"""The votes of a participant on its disk: a Paxos acceptor's promises and accepted values outlive its process.

    vote              the state, replaced with each promise and vote
    vote.views/SLOT   one of the last changes of view, written once

Each file is a hash, then msgpack. No limit of messages applies to them.
"""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack

from actors.steps.consensus.acceptor_state import AcceptorState
from actors.steps.consensus.proof import ProvenDecision
from actors.transport.wire.errors import WireError
from actors.transport.wire.fields import Budget, Converter, converter_for
from checkpoint.storage.atomic_file import atomic_write, fsync_folder

FORMAT = 5
"""Version of the files' content. Goes up with every change of `AcceptorState` or `Decision`, but for `ADDED` fields:
only a run with settings that an older Tessera refuses has any."""
_STATE, _CHANGE = converter_for(AcceptorState), converter_for(ProvenDecision)
_HASH_BYTES = 16


class AcceptorFileError(Exception):
    """What can be wrong with an acceptor file; the message names the file.

    AcceptorFileError
     ├── AcceptorStaleError   it cannot be replaced, and holds an older state or none
     └── AcceptorLostError    there is a file, but its state cannot be read
    """


class AcceptorStaleError(AcceptorFileError, OSError):
    """The file cannot be replaced. What it does not hold must not be sent to other participants."""


class AcceptorLostError(AcceptorFileError):
    """There is a file, but its state cannot be read: its owner may have voted, and must not vote as the same voter."""


class AcceptorFile:
    """One file in the participant's folder, and a folder beside it.

    Args:
        path: of the file.
        run_id: the state of another run is ignored.
    """

    def __init__(self, path: Path, run_id: str) -> None:
        self._path, self._run_id = path, run_id
        self._views = path.with_name(f"{path.name}.views")
        self._written: set[str] | None = None
        """Names of the changes of view that this object has written or read; None before it has done either."""

    def write(self, state: AcceptorState) -> None:
        """Replace the state; it is on disk when this returns. Raises AcceptorStaleError, and keeps the older one."""
        changes = {str(one.decision.slot): one for one in state.view_changes}
        before, written = self._written, set(self._written or ())
        for name in changes.keys() - written:
            with contextlib.suppress(OSError, WireError):  # then it goes into the vote's own file
                self._views.mkdir(mode=0o700, exist_ok=True)
                self._write(self._views / name, _CHANGE, changes[name])
                written.add(name)
        self._written = written
        others = tuple(one for name, one in changes.items() if name not in written)
        try:
            self._write(self._path, _STATE, replace(state, view_changes=others))
        except (OSError, WireError) as error:
            raise AcceptorStaleError(f"{self._path} cannot be written: {error}") from None
        self._written = written & changes.keys()
        if self._written != before:
            with contextlib.suppress(OSError):  # an older change of view does no harm
                for path in self._views.iterdir():
                    if path.name not in changes:
                        path.unlink()

    def _write(self, path: Path, converter: Converter, value: object) -> None:
        plain = {"format": FORMAT, "run_id": self._run_id, "state": converter.pack(value, Budget(sys.maxsize))}
        data = msgpack.packb(plain)
        with atomic_write(path) as file:
            file.write(_digest(data) + data)

    def read(self) -> AcceptorState | None:
        """Return the state of an earlier process, None if there is none of this run. Raises AcceptorLostError."""
        state: AcceptorState | None = self._read(self._path, _STATE)
        if state is None:
            return None
        changes = {one.decision.slot: one for one in state.view_changes}
        self._written = set()
        for path in self._views.glob("[0-9]*"):
            with contextlib.suppress(AcceptorLostError):  # it is no vote: other members can show it, too
                one = self._read(path, _CHANGE)
                if one is not None and one.decision.slot <= state.decision.slot:
                    changes[one.decision.slot] = one
                    self._written.add(path.name)
        return replace(state, view_changes=tuple(changes[slot] for slot in sorted(changes)))

    def _read(self, path: Path, converter: Converter) -> Any:
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise AcceptorLostError(f"{path} cannot be read: {error}") from None
        digest, data = content[:_HASH_BYTES], content[_HASH_BYTES:]
        if _digest(data) != digest:
            raise AcceptorLostError(f"{path} is {'damaged' if content else 'empty'}")
        try:
            plain = msgpack.unpackb(data, strict_map_key=False)
            if plain.get("run_id") != self._run_id:
                return None
            if plain.get("format") != FORMAT:
                found = plain.get("format", 1)
                raise AcceptorLostError(f"{path} has format {found}, and this Tessera reads format {FORMAT}")
            return converter.unpack(plain.get("state"), Budget(sys.maxsize))
        except (WireError, ValueError, TypeError, AttributeError) as error:
            raise AcceptorLostError(f"{path} is damaged: {error}") from None

    def delete(self) -> None:
        """Delete the state, because its owner has left the run."""
        self._path.unlink(missing_ok=True)
        fsync_folder(self._path.parent)
        shutil.rmtree(self._views, ignore_errors=True)
        self._written = None


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=_HASH_BYTES).digest()
