"""Decides whether the data or a machine causes a value that is not finite, and words the advice for the user.

After such a value, the stage's replicas *trace* their passes to find where it arises (its `Origin`). `Glitches` enters
each traced failure of a *founder*, a trusted member, in `TracedFailures`. If the same microbatch fails again, the
samples are the cause, and the run skips them or ends. Nothing here sends messages or changes the context.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from actors.run_events.errors import microbatch_name, sample_numbers
from actors.steps.pipeline.messages import SpoiltMicrobatch
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext
from sharding.finite import Origin, Place
from sharding.plan.steering import Change

CONFIRMATIONS = 2
"""The traced failures of one microbatch that show it to be the cause."""
MAX_FAILURES = 5
"""A founder that has failed this often, on whichever microbatches, is not given another try."""


class TracedFailures:
    """The microbatches of one round on which the founders of one stage have failed, with a known origin."""

    def __init__(self) -> None:
        self._by_microbatch: dict[tuple[int, int, Purpose], list[str]] = {}
        self._by_founder: Counter[str] = Counter()

    def add(self, peer: str, microbatch: SpoiltMicrobatch) -> None:
        """Count a failure."""
        self._by_microbatch.setdefault(_key(microbatch), []).append(peer)
        self._by_founder[peer] += 1

    def include(self, founders: Collection[str]) -> bool:
        """Whether all of these founders have failed, so that no single machine is the cause."""
        return self._by_founder.keys() >= set(founders)

    def confirm(self, microbatch: SpoiltMicrobatch, founders: Collection[str]) -> bool:
        """Whether a microbatch would fail anywhere.

        It would if it has failed on two machines. If all founders have failed, two failures on one machine are enough,
        or `MAX_FAILURES` of the last machine on any microbatches.
        """
        peers = self._by_microbatch[_key(microbatch)]
        is_repeated = len(peers) >= CONFIRMATIONS or self._by_founder[peers[-1]] >= MAX_FAILURES
        return len(set(peers)) >= CONFIRMATIONS or (is_repeated and self.include(founders))


def _key(microbatch: SpoiltMicrobatch) -> tuple[int, int, Purpose]:
    return microbatch.step, microbatch.index, microbatch.purpose


def skip_of(context: StepContext, microbatch: SpoiltMicrobatch) -> Change:
    """Return the change that skips a step's samples up to and including this microbatch: they must be consecutive."""
    assert context.setup.steering is not None
    skipped = (microbatch.index + 1) * context.setup.train.microbatch_size
    first = context.setup.steering.sample_at(microbatch.step)
    return Change(context.step, skipped=skipped, sample=first, is_not_finite=True)


def explanation(context: StepContext, microbatch: SpoiltMicrobatch, origin: Origin) -> str:
    """Return where the value has arisen, and what the user can do."""
    train = context.setup.train
    rows = origin.rows or range(train.microbatch_size)
    first = microbatch.index * train.microbatch_size
    is_training = microbatch.purpose is Purpose.TRAIN
    if is_training and context.setup.steering is not None:
        first += context.setup.steering.sample_at(microbatch.step)
    name = microbatch_name(microbatch.step, microbatch.index, is_training=is_training)
    samples = sample_numbers([first + row for row in rows])
    option = f"--step {microbatch.step + 1}" if is_training else "--validation"
    command = f"`tessera data {option} --microbatch {microbatch.index + 1}`"
    advice = "lower optimizer.lr if the loss has risen, and otherwise check those samples"
    if origin.place is Place.LOSS:
        advice = f"the activations are finite, so correct the loss {train.loss!r} or those samples"
    if is_training and train.objective == "next-token":
        verb = "raise" if train.max_spike_rollbacks else "set"
        advice += f", or {verb} train.max_spike_rollbacks to skip them"
    shown = f"which {command} shows if `--run` names the report's folder"
    return f"{name}: {origin} computes a value that is not finite for {samples}, {shown}; {advice}"
