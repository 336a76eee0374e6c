"""What a change of settings would do to a run, for its owner to see before signing it. Pure functions.

Settings can be changed while a run trains, as with `tessera set`. `effect_of` lists each value before and after, and
names the *jumps*: changes so large that they may ruin the run. A `Steering` is the run's config with its changes so
far, and a `Mix` is the weighted sources of its data.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from sharding.plan.steering import (
    CHECKPOINT_INTERVAL,
    GO_BACK,
    MIX,
    SCHEDULE_TABLE,
    SKIP_STEPS,
    Change,
    Mix,
    Steering,
    StepSettings,
    described,
)

RATE_FACTOR = 2.0
"""A learning rate that rises or falls by more than this factor is a large jump."""
SIZE_FACTOR = 4.0
"""A change of the step's size or the round's length by this factor or more is a jump. So is a run this much longer."""
REST_SHARE = 0.5
"""A change that keeps less than this share of the remaining steps, or of the mix of data, is a jump."""
SAMPLED_STEPS = 16


@dataclass(frozen=True)
class Effect:
    """The description of a change for the run's owner."""

    lines: list[str]
    """Each value before and after."""
    jumps: list[str]
    """What may ruin the run."""


def effect_of(before: Steering, change: Change, first_mix: Mix, first_interval: int = 0) -> Effect:
    """Return the effect of a change that would apply from its step on.

    `first_mix` has the sources of the config, and `first_interval` is its `checkpoint.interval`.
    """
    if (commit := change.values.get(GO_BACK)) is not None:
        lost = f"the {change.step - commit:,} steps since then are given up, with their checkpoints"
        back = f"The run goes back from step {change.step} to {described_return(change.values)}."
        return Effect([back], [lost])
    after = before.after([*before.changes, change])
    lines = []
    jumps = []
    for key, new in before.resolved(change).items():
        if key == SCHEDULE_TABLE:
            continue
        if key == MIX:
            mixes = before.history_at(change.step).mixes
            old_mix = mixes[-1][1] if mixes else first_mix
            lines.append(f"{key}: {_mix(old_mix) or 'as founded'} -> {_mix(new)}")
            if old_mix and (kept := _shared_weight(old_mix, new)) < REST_SHARE:
                jumps.append(f"{100 * (1 - kept):.0f} % of the training text is replaced")
            continue
        old = before.checkpoint_interval(first_interval) if key == CHECKPOINT_INTERVAL else _value(before.newest, key)
        lines.append(f"{key}: {'not set' if old is None else old} -> {'not set' if new is None else new}")
        if key in ("train.num_microbatches", "averaging.interval") and max(old / new, new / old) >= SIZE_FACTOR:
            jumps.append(f"{key} {_jump(old, new)}")
    rates = before.learning_rate(change.step), after.learning_rate(change.step)
    peaks = before.newest.optimizer.lr, after.newest.optimizer.lr
    if rates[0] != rates[1]:
        lines.append(f"The learning rate at step {change.step}: {rates[0]:.3g} -> {rates[1]:.3g}")
    if max(rates) > RATE_FACTOR * min(rates):
        jumps.append(f"the learning rate {_jump(*rates)} at once")
    elif max(peaks) > RATE_FACTOR * min(peaks):  # a new warm-up hides it for now
        jumps.append(f"the highest learning rate {_jump(*peaks)}")
    elif later := _later_jump(before, after, change.step):
        jumps.append(later)
    remaining = before.total_steps - change.step
    new_remaining = after.total_steps - change.step
    if new_remaining < REST_SHARE * remaining or after.total_steps >= SIZE_FACTOR * before.total_steps:
        jumps.append(f"the run ends after {new_remaining:,} more steps, and not after {remaining:,}")
    return Effect(lines, jumps)


def described_return(values: Mapping[str, Any]) -> str:
    """Return where an order to go back leads, for people."""
    skipped = values.get(SKIP_STEPS, 0)
    unit = "step" if skipped == 1 else "steps"
    skip = f", and skips the samples of {skipped:,} {unit} there" if skipped else ""
    return f"the checkpoint of step {values[GO_BACK]}{skip}"


def _later_jump(before: Steering, after: Steering, step: int) -> str:
    """Return what is drastic in the rest of a schedule; empty if nothing is."""
    old = _remaining_rates(before, step)
    new = _remaining_rates(after, step)
    if max(sum(old), sum(new)) > RATE_FACTOR * min(sum(old), sum(new)):
        return f"the mean learning rate of the remaining steps {_jump(sum(old), sum(new))}"
    if new[-1] - old[-1] > after.newest.optimizer.lr / RATE_FACTOR:
        return f"the run ends at a learning rate of {new[-1]:.3g}, and not of {old[-1]:.3g}"
    return ""


def _remaining_rates(steering: Steering, step: int) -> list[float]:
    """Return the learning rates of evenly spaced steps, up to the run's last one."""
    rest = max(0, steering.total_steps - 1 - step)
    return [steering.learning_rate(step + rest * number // SAMPLED_STEPS) for number in range(SAMPLED_STEPS + 1)]


def _shared_weight(old: Mix, new: Mix) -> float:
    """Return the share of the samples that two mixes take from the same sources."""
    shares = [Counter[str](), Counter[str]()]
    for mix, share in zip((old, new), shares, strict=True):
        for entry in mix:
            share[entry["source"].rstrip("/")] += entry["weight"] / sum(other["weight"] for other in mix)
    return float(sum((shares[0] & shares[1]).values()))


def _value(settings: StepSettings, key: str) -> Any:
    section, _, name = key.partition(".")
    return getattr(getattr(settings, section), name)


def _mix(mix: Any) -> str:
    return described({MIX: mix}).partition("=")[2] if mix else ""


def _jump(old: float, new: float) -> str:
    """Describe a change from `old` to `new` as a percentage or a factor."""
    if new < old:
        percent = min(99.9, 100 * (1 - new / old)) if new else 100  # only a fall to 0 may read as 100 %
        return f"falls by {percent:.3g} %"
    return f"rises to {new / old:,.1f} times its value".replace(".0 ", " ") if old else "rises from 0"
