"""A `VirtualWorld` that trains the NumPy model, and that `RunInvariants` and `LivenessChecks` check."""

from __future__ import annotations

import dataclasses
import os
import random
from collections.abc import Callable, Iterable
from typing import Any

from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import TokenSourceOpener
from actors.steps.shared import effects
from checkpoint.storage.run_claims import RunClaim, process_table, write_claim
from checkpoint.storage.store import Store
from orchestrator.testing.home import Home
from orchestrator.testing.network import Quality
from orchestrator.testing.stub_crypto import StubCrypto
from orchestrator.testing.world import VirtualWorld
from sharding.plan.partition import partition
from tests.worlds.runtime.invariants import LivenessChecks, RunInvariants
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.runtime.numpy_model import CountingTokens, Reference, base_spec, reference
from tests.worlds.runtime.numpy_shards import NumpyShardGroup
from tests.worlds.trace import Trace, Violation

CHECK_INTERVAL_S = 0.5
"""Virtual time between two checks of all homes."""


class RuntimeWorld(VirtualWorld):
    """Founds a run with a layout, and checks it while time passes.

    Args:
        seed: replays everything.
        layout: replicas of each stage. The holders of `spec.layout` come on top, named like `s0h1`.
        spec: the run; `base_spec` by default.
        quality: of the network.
        compute_s: mean time of a microbatch at one stage.
        trace: records what happens.
        training: the reference training of `spec`, if it is already computed.
        engine: makes the engines of another model, from a spec and a seed. Their values are not checked.
        tokens: opens the corpus of each participant; by default the NumPy model's.
        shards: the class of the shards, for engines that do more than train.
        crypto: signs for the participants, in place of the class's.
        checks: whether each effect is checked against the invariants, which a liar breaks.
    """

    crypto: type[StubCrypto] = StubCrypto

    def __init__(
        self,
        seed: int,
        layout: Iterable[int],
        spec: ParticipantSpec | None = None,
        quality: Quality | None = None,
        compute_s: float = 0.3,
        trace: Trace | None = None,
        training: Reference | None = None,
        engine: Callable[[ParticipantSpec, int], Any] | None = None,
        *,
        tokens: TokenSourceOpener | None = None,
        shards: type[NumpyShardGroup] = NumpyShardGroup,
        crypto: type[StubCrypto] | None = None,
        checks: bool = True,
    ) -> None:
        replicas = list(layout)
        super().__init__(seed, quality or Quality(0.02, 0.02), compute_s, engine or NumpyEngine, crypto or self.crypto)
        self.trace = trace
        self.spec = spec if spec is not None else base_spec(len(replicas), min(replicas))
        self.problems: list[str] = []
        self.may_end = False
        """Whether a participant may give up before the last step."""
        self._engine = engine
        self._corpus_opener = tokens
        self._shard_group = shards
        self._checks = checks
        training = Reference([], [], [], []) if engine else training or reference(self.spec, CountingTokens(self.spec))
        self.reference = training
        self.invariants = RunInvariants(self.spec, training, self.problems.append, lambda: self.now)
        self.liveness = LivenessChecks(self.homes, self.invariants, self.problems.append, lambda: self.now)
        if replicas and (saved := self.spec.checkpoint).url:  # as the driver does
            claim = RunClaim(self.spec.run_id, "simulated", process_table(), os.getpid(), 0, saved.first_timeline, "")
            write_claim(Store.open(saved.url), claim)
        for stage, count in enumerate(replicas):
            for replica in range(count):
                self._add(f"s{stage}r{replica}", stage, replica)
        for stage, count in enumerate(replicas):
            for number in range(self.spec.layout.holders_of(stage)):
                self._add(f"s{stage}h{number}", stage, count + number, spare=True)
        self._start_founders()

    # --- homes -------------------------------------------------------------------------------------------------------

    def _add(self, name: str, stage: int, replica: int, **changes: Any) -> Home:
        layout = self.spec.layout
        place = (
            partition(self.spec.model, layout.stages, layout.layers_per_stage)[stage] if stage >= 0 else self.spec.stage
        )
        given = {"name": name, "replica": replica, "stage": place, **changes}
        return self._add_home(dataclasses.replace(self.spec, tokens=self._opener(), **given))

    def _opener(self) -> TokenSourceOpener:
        return self._corpus_opener or (lambda: CountingTokens(self.spec))

    def arrive(self, name: str, **changes: Any) -> Home:
        """Let a participant without a stage join through one that runs."""
        home = self._add(name, -1, 0, **changes)
        self.say(home, "arrives")
        self._start(home, self._running_address())
        return home

    def _new_shards(
        self, home: Home, spec: ParticipantSpec, on_lost: Callable[[str], None], rng: random.Random, compute_s: float
    ) -> NumpyShardGroup:
        def holds(engine: NumpyEngine) -> None:
            self.invariants.holds(home.participant, engine)

        exports = self.invariants.exports
        return self._shard_group(spec, on_lost, rng, compute_s, holds, exports, self._engine, self.errors.append)

    # --- checks ------------------------------------------------------------------------------------------------------

    def _wipe_disk(self, home: Home) -> None:
        super()._wipe_disk(home)
        if (vote := self.invariants.votes.pop(home.peer, None)) is not None:
            home.lost_generations.add(vote.generation)

    def _disturbed(self) -> None:
        self.liveness.disturbed_at = self.now

    def _seen(self, home: Home, effect: effects.Effect) -> None:
        participant = home.participant
        assert participant is not None
        if home.event != self.kernel.events:
            home.event = self.kernel.events
            home.done = 0
        if home.dies_after and home.done >= home.dies_after:
            self.reached["death between effects"] += 1
            self.crash(home)
            if home.dies_then is not None:
                home.dies_then()
            return
        home.done += 1
        self.watch(home, effect)
        if self._checks:
            self.invariants.before(home.peer, effect, participant)

    # --- time --------------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Let time pass. Raises Violation."""
        self.until(lambda: False, seconds, must=False)

    def until(self, condition: Callable[[], bool], seconds: float, what: str = "", *, must: bool = True) -> bool:
        """Let time pass until a condition holds, at most this long; returns whether it holds.

        Raises Violation when an invariant breaks, and, with `must`, when the condition does not come true.
        """
        end = self.now + seconds
        while self.now < end and not condition():
            self.kernel.run(min(end, self.now + CHECK_INTERVAL_S))
            self.check()
        if must and not condition():
            raise self.violation(f"waited {seconds:.0f} s for {what or 'a condition'}")
        return condition()

    def check(self) -> None:
        """Raise Violation for the first broken invariant."""
        for home in self.homes.values():
            if home.errors:
                raise self.violation(f"{home.name}: {home.errors[0]}")
            if home.bug is not None:
                continue
            runtime = home.runtime
            if home.up and runtime is not None and runtime.failure and not self.may_end:
                raise self.violation(f"{home.name} gave up: {runtime.failure}")
            participant = home.participant
            if home.up and participant is not None:
                self.liveness.check(home, participant)
        if self.problems:
            raise self.violation(self.problems[0])

    def settle(self, seconds: float) -> str:
        """Let the run finish. Returns why that is impossible, empty when it has finished. Raises Violation."""
        self.until(lambda: self.liveness.finished or self.liveness.majority_lost, seconds, "the end of the run")
        if not self.liveness.finished:
            return "majority lost"
        if missing := self.invariants.missing():
            raise self.violation(f"steps {missing} were never committed")
        for home in self.up():
            engine = home.shards.engine if home.shards is not None else None
            if engine is not None and not self._engine and engine.commit == self.invariants.last_step:
                self.invariants.holds(home.participant, engine)
        self.check()
        return ""

    def say(self, home: Home, what: Any) -> None:
        """Add a line to the trace."""
        if self.trace is not None:
            self.trace.add(self.now, home.name, what)

    def violation(self, what: str) -> Violation:
        """The exception for a broken invariant, with the seed and the trace."""
        return Violation(self.seed, what, self.trace or Trace())
