"""Derives the settings and the samples of each step, in a run whose settings change while it trains. No torch.

To *steer* a run is to change one of the settings in `STEERABLE`, such as the learning rate or the *mix* (the data
sources and their weights). A *skip* is a change that leaves out samples, for example after a spike of the loss.

A run's config never changes. Its decisions carry a list of changes, and everybody derives a step's settings from both.
So a replica that replays an old round, a resumed run and the reference all find the same.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any

from sharding.config import AveragingConfig, OptimizerConfig
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.lr_schedule import learning_rate
from sharding.sections import Sections
from sharding.train_config import TrainConfig

MIX = "data.mix"
LAST_STEP = "train.steps"
DECAY_START = "optimizer.decay_start"
CHECKPOINT_INTERVAL = "checkpoint.interval"
SNAPSHOT_INTERVAL = "train.local_snapshot_interval"
MODEL_SHARE = "layout.max_model_share"
GO_BACK = "checkpoint.resume_commit"
"""As a change of a club's run, it names the checkpoint to which the run returns once. It is no lasting setting."""
SKIP_STEPS = "checkpoint.skip_steps"
"""Beside `GO_BACK`, the steps whose samples the run leaves out there."""
STEERABLE = (
    "optimizer.lr",
    "optimizer.schedule",
    "optimizer.warmup_steps",
    "optimizer.min_lr_ratio",
    "optimizer.schedule_start",
    DECAY_START,
    "optimizer.max_grad_norm",
    LAST_STEP,
    "train.num_microbatches",
    "averaging.interval",
    MIX,
    CHECKPOINT_INTERVAL,
    SNAPSHOT_INTERVAL,
)
SCHEDULE_TABLE = "optimizer.schedule_table"
"""No user sets it. It goes with each change that gives a custom schedule other arguments."""
COUNTS_UPDATES = (LAST_STEP, DECAY_START, "optimizer.schedule_start")
"""These may be a text such as `+500`, which counts from the step at which the change takes effect."""
_NO_STEP = 1 << 40
"""No run gets this far."""

Mix = list[dict[str, Any]]
"""The fields of each `MixedSource`, and the `fingerprint` of its tokens."""


@dataclass(frozen=True)
class Change:
    """Settings that the run's owner has changed, or samples that the run skips after a spike of its loss.

    There are four kinds:

    - The owner's change has `settings` and a `signature`.
    - The owner's order to go back to a checkpoint has `GO_BACK` among its settings, and may skip samples.
    - A skip after a spike has only `skipped`, and takes effect at `step`.
    - A skip with a `sample` takes effect when the run reaches that sample. It leaves out a microbatch that was not
      finite, or is an earlier skip that a rollback has moved.
    """

    step: int
    """The first step that it applies to. A rollback to an earlier commit moves it there."""
    settings: str = "{}"
    """Key -> value, as JSON."""
    signature: bytes = b""
    """The owner's signature of the settings; empty for a skip after a spike."""
    skipped: int = 0
    """The number of samples that are left out before this step."""
    moved: int = 0
    """By how many steps rollbacks have moved it. `+500` still counts from the step at which it was decided."""
    sample: int = field(default=-1, metadata={"omit_default": True})
    """The first sample that a moved skip leaves out, once the run reaches it again; -1 for any other change."""
    is_not_finite: bool = field(default=False, metadata={"omit_default": True})
    """Whether it skips a microbatch with a value that is not finite, and no spike. It then always has a `sample`."""

    @cached_property
    def values(self) -> dict[str, Any]:
        """The settings by key."""
        return dict(json.loads(self.settings))


@dataclass(frozen=True)
class StepSettings:
    """The sections that can change."""

    optimizer: OptimizerConfig
    train: TrainConfig
    averaging: AveragingConfig

    def with_values(self, values: Mapping[str, Any]) -> StepSettings:
        """Return these settings with other values.

        The mix and the keys of `checkpoint` belong to none of the sections.
        """
        sections = dict(vars(self))
        for key, value in values.items():
            section, _, name = key.partition(".")
            if section in sections:
                sections[section] = replace(sections[section], **{name: value})
        return StepSettings(**sections)


@dataclass(frozen=True)
class History:
    """What the changes up to a checkpoint amount to. A run that resumes it begins with this."""

    values: dict[str, Any] = field(default_factory=dict)
    """The newest value of each changed setting, without the mix."""
    mixes: list[tuple[int, Mix]] = field(default_factory=list)
    """Each changed mix, after the number of its first sample."""
    skips: list[tuple[int, int]] = field(default_factory=list)
    """Samples that are left out when the run reaches them: the first one of each range, and one past its last."""

    def to_text(self) -> str:
        """Return the history as JSON; empty if nothing was changed."""
        skips = {"skips": self.skips} if self.skips else {}
        return json.dumps({"values": self.values, "mixes": self.mixes, **skips}, sort_keys=True) if self else ""

    @classmethod
    def from_text(cls, text: str) -> History:
        """Read what `to_text` has returned. Raises ValueError."""
        try:
            stored = json.loads(text) if text else {"values": {}, "mixes": []}
            values = {key: value for key, value in stored["values"].items() if key in (*STEERABLE, SCHEDULE_TABLE)}
            mixes = [(int(sample), list(mix)) for sample, mix in stored["mixes"]]
            return cls(values, mixes, [(int(first), int(stop)) for first, stop in stored.get("skips", ())])
        except (TypeError, KeyError, AttributeError, RecursionError) as error:
            raise ValueError(f"these are no changes of settings: {error!r}") from None

    def __bool__(self) -> bool:
        return bool(self.values or self.mixes or self.skips)


@dataclass(frozen=True)
class _Span:
    """Steps with the same settings."""

    step: int
    sample: int
    """The first sample of its first step."""
    settings: StepSettings
    history: History
    """Its skips are those that the run has yet to reach."""


@dataclass(frozen=True)
class Steering:
    """A run's config with its changes.

    The changes cut the run into `_spans`, and each lookup finds the span of its step. With 8 samples a step, a new
    learning rate at step 5, and a skip of 16 samples at step 10:

        | steps 0 to 4, from sample 0 | steps 5 to 9, from sample 40, new rate | steps 10 on, from sample 96 |
    """

    configured: StepSettings
    codec_steps: CodecSteps = field(default_factory=CodecSteps)
    first_step: int = 0
    first_sample: int = 0
    """Where a resumed run begins."""
    history: History = field(default_factory=History)
    """What was changed before that."""
    changes: tuple[Change, ...] = ()
    """The decided changes of this run, ordered by step."""

    @classmethod
    def of(cls, sections: Sections, codec_steps: CodecSteps | None = None) -> Steering:
        """Return the steering of a run from its first step on, without changes."""
        return cls(StepSettings(sections.optimizer, sections.train, sections.averaging), codec_steps or CodecSteps())

    def after(self, changes: Iterable[Change]) -> Steering:
        """Return this steering with the given changes in place of its own."""
        return replace(self, changes=tuple(changes))

    def __bool__(self) -> bool:
        """Whether anything differs from the config."""
        return bool(self.changes or self.history)

    def at(self, step: int) -> StepSettings:
        """Return the settings of a step."""
        return self._span(step).settings

    @property
    def newest(self) -> StepSettings:
        """The settings after the last change."""
        return self._spans[-1].settings

    def checkpoint_interval(self, configured: int) -> int:
        """Return the commits between two checkpoints after the last change, given those of the config."""
        return int(self._spans[-1].history.values.get(CHECKPOINT_INTERVAL, configured))

    @property
    def total_steps(self) -> int:
        """The number of the run's last commit."""
        return self.codec_steps.total(self.newest.train.steps)

    @property
    def longest_round(self) -> int:
        """The largest interval that the run has had."""
        return max(span.settings.averaging.interval for span in self._spans)

    def learning_rate(self, step: int) -> float:
        """Return the learning rate of a step that trains."""
        settings = self.at(step)
        return learning_rate(settings.optimizer, self.codec_steps.updates_before(step), settings.train.steps)

    def sample_at(self, step: int) -> int:
        """Return the number of a step's first sample, in the infinite sequence of the run's samples."""
        return self._counted(self._span(step), step)

    def history_at(self, step: int) -> History:
        """Return what a checkpoint of this commit has to keep."""
        return self._span(step).history

    def rolled_back(self, commit: int) -> Steering:
        """Return the steering after a rollback to a commit.

        A skip keeps its samples, since those have caused its spike.
        """
        changes = list(self.changes)
        for number, change in enumerate(changes):
            if change.skipped and change.step > commit:
                changes[number] = replace(change, sample=self.first_skipped(number))
        return self.after(moved_to(changes, commit))

    def ordered_skip(self, values: Mapping[str, Any]) -> int:
        """Return the number of samples that an order to go back leaves out after its checkpoint."""
        train = self.newest.train
        return int(values.get(SKIP_STEPS, 0)) * train.num_microbatches * train.microbatch_size

    def first_skipped(self, number: int) -> int:
        """Return the first sample that the skip with this place in `changes` leaves out."""
        skip = self.changes[number]
        return skip.sample if skip.sample >= 0 else self.after(self.changes[:number]).sample_at(skip.step)

    def resolved(self, change: Change) -> dict[str, Any]:
        """Return the settings of a change, with numbers in place of `+500`. No run ends before its present step."""
        updates = self.codec_steps.updates_before(change.step + change.moved)
        values = dict(change.values)
        for key in COUNTS_UPDATES:
            if isinstance(values.get(key), str):
                values[key] = updates + int(values[key])
        if LAST_STEP in values:
            values[LAST_STEP] = max(values[LAST_STEP], updates + 1)  # whose commit gets the last checkpoint
        return values

    def _span(self, step: int) -> _Span:
        """Return the span that contains a step."""
        return next((span for span in reversed(self._spans) if span.step <= step), self._spans[0])

    def _counted(self, span: _Span, step: int) -> int:
        """Return a step's first sample, by counting on from the start of a span."""
        train = span.settings.train
        updates = self.codec_steps.updates_before(step) - self.codec_steps.updates_before(span.step)
        return span.sample + updates * train.num_microbatches * train.microbatch_size

    @cached_property
    def _spans(self) -> list[_Span]:
        """The run's steps, cut into spans at each change and at each skip that the run reaches."""
        settings = self.configured.with_values(self.history.values)
        spans = [_Span(self.first_step, self.first_sample, settings, self.history)]
        for change in self.changes:
            spans += self._after_skips(spans[-1], change.step)
            before = spans[-1]
            sample = self._counted(before, change.step)
            skips = before.history.skips
            if change.sample < 0:
                sample += change.skipped
            else:
                skips = [*skips, (change.sample, change.sample + change.skipped)]
            values = self.resolved(change)
            values.pop(GO_BACK, None)
            values.pop(SKIP_STEPS, None)
            mixes = [(sample, values.pop(MIX))] if MIX in values else []
            history = History(before.history.values | values, before.history.mixes + mixes, skips)
            spans.append(_Span(change.step, sample, before.settings.with_values(values), history))
        return spans + self._after_skips(spans[-1], _NO_STEP)

    def _after_skips(self, span: _Span, last_step: int) -> list[_Span]:
        """Return the spans that begin where a span reaches the skips of its history, up to a step.

        A step's samples are consecutive. So the first step that would have a skipped one begins after the last of them.
        """
        spans = []
        for first, stop in sorted(span.history.skips):
            batch = span.settings.train.num_microbatches * span.settings.train.microbatch_size
            # Find the first step whose batch reaches the sample `first`.
            step = bisect_right(range(_NO_STEP), first - batch, span.step, key=partial(self._counted, span))
            if step > last_step:
                break
            history = replace(span.history, skips=sorted(span.history.skips)[1:])
            span = _Span(step, max(self._counted(span, step), stop), span.settings, history)
            spans.append(span)
        return spans


def moved_to(changes: Iterable[Change], commit: int) -> tuple[Change, ...]:
    """Return the changes after a rollback to a commit. The steps that are repeated have the newest settings.

    For changes that may have skips, use `Steering.rolled_back`.
    """
    return tuple(
        replace(change, step=commit, moved=change.moved + change.step - commit) if change.step > commit else change
        for change in changes
    )


def has_gone_back(change: Change) -> bool:
    """Whether a decided change has taken the run to the checkpoint that it names. If that was gone, it has not."""
    return change.values.get(GO_BACK) == change.step + change.moved


def described(values: Mapping[str, Any]) -> str:
    """Return changed settings for people, with a mix as the shares of its sources."""
    shown = {key: value for key, value in values.items() if key != SCHEDULE_TABLE}
    if mix := values.get(MIX):
        total = sum(part["weight"] for part in mix)
        names = (part["source"].rstrip("/").rpartition("/")[2] for part in mix)
        shown[MIX] = " + ".join(f"{part['weight'] / total:.0%} {name}" for part, name in zip(mix, names, strict=True))
    return ", ".join(f"{key}={value}" for key, value in shown.items())
