"""One long run in virtual time, in which what grows with age and churn meets the limits of messages and files.

    python -m tests.worlds.steps.long_world [--members 48] [--steps 2000] [--keys 500] [--away 200]

Guests come with tickets and without the store, and later leave or die. Founders go away for many steps, and return.
Every message passes the real encoder. A vote is written to a real file when its process dies, and the next process
reads it. One founder writes all its votes.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections import deque
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

from rich.progress import MofNCompleteColumn, Progress

from actors.messaging.registry import build_registry
from actors.participant.storage.acceptor_file import AcceptorFile
from actors.steps.consensus.commit_record import CommitRecord, StepProfile
from actors.steps.consensus.messages import Decided
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects, events
from actors.steps.shared.setup import StepSetup
from actors.transport.wire.errors import WireError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.testing.home import DOWN
from tests.worlds.nodes import Node
from tests.worlds.steps.world import StepWorld

REPLICAS = 6
"""Of a stage, guests included."""
MAX_OUT_S = 120.0
"""A participant that has no vote this long after it came has stayed out."""
FORGOTTEN_S = 20.0
"""After this time all have heard that a guest is gone, and the world drops it."""
LARGE = 4096
"""Bytes of a message that is worth encoding only once for all its receivers."""


@dataclass(frozen=True)
class Size:
    """Of a long world."""

    members: int = 48
    """A third of them are guests."""
    steps: int = 2000
    keys: int = 500
    """Guests in all."""
    away: int = 200
    """Steps that a founder misses."""
    checkpoint_interval: int = 50


class LongWorld(StepWorld):
    """Raises Violation if a participant stays out, a message is refused, or a vote file is lost.

    Args:
        seed: replays everything.
        size: of the run.
        folder: for the vote files.
    """

    def __init__(self, seed: int, size: Size, folder: Path) -> None:
        self._size = size
        self._folder = folder
        self._registry = build_registry()
        self._max_guests = size.members // 3
        founders = size.members - self._max_guests
        stages = size.members // REPLICAS
        self._encoded: dict[object, object] = {}
        """Large messages that the encoder has taken lately. Each is kept, so that no other object gets its id."""
        self._last_encoded: object = None
        self._guests: deque[Node[StepProtocol]] = deque()
        self._coming: dict[Node[StepProtocol], float] = {}
        """Participants without a vote -> when they came."""
        self._away: dict[Node[StepProtocol], int] = {}
        """Founder -> the step in which it returns."""
        self._files: dict[str, AcceptorFile] = {}
        self._keys = self._absences = self._returns = self._votes_read = self._largest = 0
        self._longest_out_s = 0.0
        super().__init__(
            seed,
            [len(range(stage, founders, stages)) for stage in range(stages)],
            make=partial(StepProtocol, profile=lambda: StepProfile(1.0)),  # type: ignore[arg-type]
            compute_s=0.1,
            steps=size.steps,
            num_microbatches=REPLICAS,
            max_in_flight=8,
            validate_every=0,
            max_share=0.5,
            rebalance=False,
            checkpoint_interval=size.checkpoint_interval,
            heartbeat_s=2.0,
            min_timeout_s=20.0,
        )
        self._witness = self.named("s0r0")
        """Never goes away, and writes all its votes."""

    def play(self, *, progress: bool = False) -> dict[str, float]:
        """Run to the end, and return what was seen."""
        size = self._size
        step = 0
        since = self.now
        columns = (*Progress.get_default_columns(), MofNCompleteColumn())
        with Progress(*columns, console=PlainConsole(stderr=True), disable=not progress, refresh_per_second=1) as bar:
            task = bar.add_task("steps", total=size.steps)
            while step < size.steps:
                self.run(1.0)
                if self._witness.core.step > step:
                    bar.update(task, completed=self._witness.core.step)
                    step = self._witness.core.step
                    since = self.now
                elif self.now - since > MAX_OUT_S:
                    raise self.violation(f"step {step} is not committed")
                self._check_coming()
                self._change_guests(step)
                self._change_founders(step)
        if lost := self.settle(10 * MAX_OUT_S):
            raise self.violation(lost)
        due = {*range(size.checkpoint_interval, size.steps, size.checkpoint_interval), size.steps}
        return {
            "steps": step,
            "members": len(self._witness.core.context.view.members),
            "keys": len(self._witness.core.context.decision.tickets),
            "absences": self._absences,
            "returns": self._returns,
            "stayed_out": len(self._coming) + len(self._away),
            "longest_without_vote_s": round(self._longest_out_s, 1),
            "vote_files_read": self._votes_read,
            "checkpoints_due": len(due),
            "checkpoints_complete": len(due & {commit for _, commit in self.store.complete}),
            "largest_message_bytes": self._largest,
        }

    # --- coming and going ----------------------------------------------------------------------------------------

    @property
    def _last_change(self) -> int:
        """Later steps are left to those that still catch up."""
        return self._size.steps - 20

    def _check_coming(self) -> None:
        view = self._witness.core.context.view
        for node, since in list(self._coming.items()):
            context = node.core.context
            if context.ready and node.core.is_admitted and view.is_admitted(node.peer, context.me.generation):
                del self._coming[node]
                self._longest_out_s = max(self._longest_out_s, self.now - since)
            elif self.now - since > MAX_OUT_S:
                raise self.violation(f"{node.name} stays out: it knows slot {context.decision.slot}")

    def _change_guests(self, step: int) -> None:
        """Let a guest come when one is due. The oldest one makes room: every second one leaves, the others die."""
        later = max(1, self._size.keys - self._max_guests)
        if self._keys >= self._max_guests + min(later, later * step // self._last_change):
            return
        if len(self._guests) == self._max_guests:
            if self._guests[0] in self._coming:
                return
            oldest = self._guests.popleft()
            if self._keys % 2:
                self.give(oldest, events.LeaveRequested("enough"))
            else:
                self.crash(oldest)
            self._drop_when_gone(oldest)
        self._keys += 1
        guest = self.arrive(f"amber-otter{self._keys}")
        self.peers.tickets[guest.peer] = self.kernel.rng.randbytes(16).hex()
        self._guests.append(guest)
        self._coming[guest] = self.now
        self.peers.review()

    def _drop_when_gone(self, node: Node[StepProtocol]) -> None:
        if node.condition not in DOWN:
            self.kernel.after(0.5, self._drop_when_gone, node)
            return
        self.peers.review()
        self.kernel.after(FORGOTTEN_S, self._drop, node)

    def _drop(self, node: Node[StepProtocol]) -> None:
        del self.nodes[node.peer]
        self.peers.forget(node.peer)
        self.disks.acceptor_states.pop(node.peer, None)

    def _change_founders(self, step: int) -> None:
        """Two founders are away at a time, of different stages."""
        for node in [node for node, back in self._away.items() if step >= back]:
            del self._away[node]
            self._returns += 1
            self._coming[node] = self.now
            self.restart(node, memory=True)
        away = self._size.away
        if step > self._absences * away // 2 + 2 and step + away <= self._last_change and len(self._away) < 2:
            stage = self._absences % self.setup.stages
            replicas = [self.nodes[one.peer_id] for one in self.members if one.stage == stage]
            node = self.kernel.rng.choice([one for one in replicas if one is not self._witness])
            self._absences += 1
            self._away[node] = step + away
            self._write_vote(node)
            self.crash(node)
            self.peers.review()

    # --- what is as in a real run --------------------------------------------------------------------------------

    def _new_key(self) -> str:
        return self.kernel.rng.randbytes(32).hex()

    def _setup_of(self, name: str) -> StepSetup:
        """A guest has no store. Its ticket names the newest change of view, or for every fourth an older one."""
        if any(member.name == name for member in self.members):
            return self.setup
        changes = self._witness.core.context.proofs.view_changes
        trusted = changes[-1 if self._keys % 4 else len(changes) // 4].decision.reference if changes else ""
        return replace(self.setup, checkpoint_interval=0, trusted_decision=trusted)

    def reborn(self, node: Node[StepProtocol], *, memory: bool) -> StepProtocol:
        """The next process knows the vote that is in the file."""
        self._read_vote(node)
        return super().reborn(node, memory=memory)

    def _write_vote(self, node: Node[StepProtocol]) -> None:
        if node.peer not in self._files:
            (self._folder / node.name).mkdir()
            self._files[node.peer] = AcceptorFile(self._folder / node.name / "vote", "run")
        try:
            self._files[node.peer].write(self.disks.acceptor_states[node.peer])
        except OSError as error:
            raise self.violation(f"{node.name} cannot write its vote: {error}") from None

    def _read_vote(self, node: Node[StepProtocol]) -> None:
        state = AcceptorFile(self._folder / node.name / "vote", "run").read()
        if state is None or state != self.disks.acceptor_states[node.peer]:
            raise self.violation(f"{node.name} has lost its vote file")
        self.disks.acceptor_states[node.peer] = state
        self._votes_read += 1

    def perform(self, node: Node[StepProtocol], effect: Any) -> None:
        """Carry out an effect, with the real encoders."""
        if isinstance(effect, effects.Send):
            self._encode(node, effect.message)
        super().perform(node, effect)
        if isinstance(effect, effects.SaveAcceptorState) and node is self._witness:
            self._write_vote(node)
        elif isinstance(effect, effects.Finished) and node is self._witness:
            self._read_vote(node)

    def _encode(self, node: Node[StepProtocol], message: object) -> None:
        key: object = id(message)
        if isinstance(message, Decided):  # many participants give a newcomer the same answer
            key = (message.decision.slot, *(one.decision.slot for one in message.earlier or ()))
        if key in self._encoded or message is self._last_encoded:
            return
        self._last_encoded = message
        try:
            nbytes = len(self._registry.encode(message))
        except WireError as error:
            raise self.violation(f"{node.name} cannot send {type(message).__name__}: {error}") from None
        self._largest = max(self._largest, nbytes)
        if nbytes >= LARGE:
            self._encoded[key] = message
            if len(self._encoded) > 64:
                del self._encoded[next(iter(self._encoded))]

    def _committed(self, node: Node[StepProtocol], record: CommitRecord) -> None:
        """A record that was checked for one participant is not checked again for the others."""
        if self.decided.get(record.step) is not record:
            self.invariants.check_committed(node, record)
            self.committed_at.setdefault(record.step, self.now)


def main() -> int:
    """Run one world, and print its figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0)
    for field in fields(Size):
        parser.add_argument(f"--{field.name.replace('_', '-')}", type=int, default=field.default)
    given = vars(parser.parse_args())
    seed = given.pop("seed")
    size = Size(**given)
    if size.members < 2 * REPLICAS or size.steps < 40 or min(size.keys, size.away, size.checkpoint_interval) < 1:
        parser.error(f"a long world needs {2 * REPLICAS} members, 40 steps, and 1 or more of all else")
    with tempfile.TemporaryDirectory() as folder:
        seen = LongWorld(seed, size, Path(folder)).play(progress=True)
    sys.stdout.write(json.dumps({**seen, "processor_s": round(time.process_time())}, indent=2) + "\n")
    return int(seen["stayed_out"] > 0 or seen["checkpoints_complete"] < seen["checkpoints_due"])


if __name__ == "__main__":
    sys.exit(main())
