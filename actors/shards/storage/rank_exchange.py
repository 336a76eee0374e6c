"""Lets the local ranks agree on something in any thread, beside the training's collective calls.

They use Unix sockets, since a process group needs one order of calls and has a fixed deadline. Only the processes of
one participant have these sockets, so values are pickled.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from sharding.engine.own_state import OwnState

_Own = TypeVar("_Own")
_Decided = TypeVar("_Decided")
_RANK_BYTES = 2
_SECRET_BYTES = 16
_CONNECT_S = 300.0
_RANK_LOST = "another local rank has ended."
_KNOWN_MODULES = ("builtins", "checkpoint.", "sharding.")


@dataclass(frozen=True)
class _Failure:
    """An error as it goes to another rank. Not every exception survives pickling."""

    kind: type[Exception]
    text: str

    @classmethod
    def of(cls, error: Exception) -> _Failure:
        kind = next(kind for kind in type(error).__mro__ if kind.__module__.startswith(_KNOWN_MODULES))
        return cls(kind, str(error) or type(error).__name__)

    def error(self) -> Exception:
        error = self.kind.__new__(self.kind)
        error.args = (self.text,)
        return error


class RankExchange:
    """The messages of one piece of work, such as a save. One thread of each rank uses it.

    connections: to all other ranks on rank 0, in their order, and to rank 0 on the others.
    """

    def __init__(self, rank: int, connections: list[Connection]) -> None:
        self.rank = rank
        self._connections = connections

    def agree(self, work: Callable[[], _Own], decide: Callable[[list[_Own]], _Decided]) -> _Decided:
        """Call `work` on every rank, and then `decide` with all results on rank 0. Return its result on every rank.

        If either raises an error on any rank, all ranks raise one of that kind and with that text.
        """
        own_error: Exception | None = None
        result: Any
        try:
            result = work()
        except Exception as error:  # the other ranks wait for this one
            own_error = error
            result = _Failure.of(error)
        if self.rank > 0:
            self._send(result, self._connections[0])
            outcome = self._receive(self._connections[0])
        else:
            results = [result, *map(self._receive, self._connections)]
            outcome = next((result for result in results if isinstance(result, _Failure)), None)
            if outcome is None:
                try:
                    outcome = decide(results)
                except Exception as error:
                    own_error = error
                    outcome = _Failure.of(error)
            for connection in self._connections:
                self._send(outcome, connection)
        if isinstance(outcome, _Failure):
            raise own_error or outcome.error()
        decided: _Decided = outcome
        return decided

    def _send(self, value: object, connection: Connection) -> None:
        try:
            connection.send(value)
        except OSError as error:
            raise RuntimeError(_RANK_LOST) from error

    def _receive(self, connection: Connection) -> Any:
        """Return the next message of another rank.

        The wait lasts as long as that rank lives and works. The step protocol has the deadline, by the size.
        """
        try:
            return connection.recv()
        except (EOFError, OSError) as error:  # callers take an OSError for a fault of the disk
            raise RuntimeError(_RANK_LOST) from error


def open_exchange(own: OwnState) -> RankExchange:
    """Connect the ranks for one piece of work. A collective call, in the thread that uses the engine.

    Rank 0 draws 32 random bytes, `| name of the socket | secret |`, listens, and broadcasts them over the process
    group. Any process of the machine may reach the socket, so each rank connects and sends `| secret | its rank |`.
    """
    rank = own.ranks.rank
    drawn = secrets.token_bytes(2 * _SECRET_BYTES)
    try:
        if rank == 0:
            return RankExchange(rank, _accept(own, drawn))
        drawn = own.broadcast(drawn)
        with socket.socket(socket.AF_UNIX) as to_first:
            to_first.connect(_address(drawn[:_SECRET_BYTES]))
            to_first.sendall(drawn[_SECRET_BYTES:] + rank.to_bytes(_RANK_BYTES))
            return RankExchange(rank, [Connection(to_first.detach())])
    except OSError as error:
        raise RuntimeError(f"the local ranks cannot reach each other: {error}") from error


def _accept(own: OwnState, drawn: bytes) -> list[Connection]:
    by_rank: dict[int, Connection] = {}
    address = _address(drawn[:_SECRET_BYTES])
    with socket.socket(socket.AF_UNIX) as listener, contextlib.ExitStack() as cleanup:
        listener.bind(address)
        if os.path.isabs(address):
            cleanup.callback(os.unlink, address)
        listener.listen(own.ranks.world_size)
        listener.settimeout(_CONNECT_S)
        own.broadcast(drawn)
        while len(by_rank) < own.ranks.world_size - 1:
            with listener.accept()[0] as other:
                other.settimeout(_CONNECT_S)
                hello = other.recv(_SECRET_BYTES + _RANK_BYTES)
                other.settimeout(None)
                if secrets.compare_digest(hello[:_SECRET_BYTES], drawn[_SECRET_BYTES:]):
                    by_rank[int.from_bytes(hello[_SECRET_BYTES:])] = Connection(other.detach())
    return [by_rank[rank] for rank in sorted(by_rank)]


def _address(name: bytes) -> str:
    """Return the address of the ranks' socket.

    On Linux it needs no file, so a full disk does not matter, and a killed process leaves nothing.
    """
    folder = "\0" if sys.platform == "linux" else "/tmp/"
    return f"{folder}tessera-ranks-{name.hex()}"
