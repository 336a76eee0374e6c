"""Finds out, in the background, how much memory each node would have free without the run's participants.

`Layouts` needs that to tell whether the model fits in fewer, larger stages.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from concurrent.futures import Future

from actors.shards.memory_fit import FreeMemory, free_memory
from orchestrator.run.mirror.disks import FAILURES, NodeDisk
from orchestrator.run.participants.launcher import LaunchedParticipant

ANSWER_S = 30.0
"""The time that a node has to answer. Until a later answer comes, it does not count."""


class NodeMemory:
    """Caches the free memory of each node.

    A participant reports what was free before it built its stage. Other nodes are asked only when `of` needs them.
    """

    def __init__(self) -> None:
        self._known: dict[str, FreeMemory] = {}
        self._asked_members: set[str] = set()
        self._calls: list[tuple[str, Future[FreeMemory | None]]] = []
        self._asked_at: dict[str, float] = {}

    def note(self, members: Sequence[LaunchedParticipant], nodes: Collection[str]) -> None:
        """Ask the members that are new, and forget what has gone. `nodes` are all that Ray counts as alive."""
        for member in members:
            if member.spec.name not in self._asked_members:
                self._calls.append((member.spec.node, member.actor.memory_at_start.remote().future()))
        self._asked_members = {member.spec.name for member in members}
        self._take_answers()
        self._calls = [(node, call) for node, call in self._calls if node in nodes]
        self._known = {node: free for node, free in self._known.items() if node in nodes}
        self._asked_at = {node: at for node, at in self._asked_at.items() if node in nodes}

    def of(self, now: float, nodes: Sequence[str]) -> dict[str, FreeMemory] | None:
        """Return the memory of those nodes that have answered; None while another answer is worth waiting for."""
        self._take_answers()
        pending = {node for node, _ in self._calls}
        unknown = [node for node in nodes if node not in self._known]
        for node in unknown:
            is_due = node not in self._asked_at or now - self._asked_at[node] > 2 * ANSWER_S
            if is_due and node not in pending:
                self._asked_at[node] = now
                self._calls.append((node, NodeDisk(node).submit(free_memory)))
        if any(now - self._asked_at.setdefault(node, now) < ANSWER_S for node in unknown):
            return None
        return {node: self._known[node] for node in nodes if node in self._known}

    def _take_answers(self) -> None:
        for node, call in [(node, call) for node, call in self._calls if call.done()]:
            self._calls.remove((node, call))
            with contextlib.suppress(*FAILURES):
                if (free := call.result()) is not None:
                    # Keep the largest answer: a later participant has measured after earlier ones took their memory.
                    self._known[node] = max(free, self._known.get(node, free), key=_total)


def _total(free: FreeMemory) -> int:
    return free.machine + sum(free.gpus)
