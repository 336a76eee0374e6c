"""What a change of settings would do to a run, for its owner to see before signing it. Pure functions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from sharding.plan.steering import MIX, Change, Steering, StepSettings, described

RATE_FACTOR = 2.0
"""A learning rate that rises or falls by more than this factor is a large jump."""
SIZE_FACTOR = 4.0
"""The same for the size of a step and the length of a round, from this factor on."""
REST_SHARE = 0.5
"""A change that leaves less than this share of the remaining steps is one, too."""


@dataclass(frozen=True)
class Effect:
    """A change as its owner is told it."""

    lines: list[str]
    """Each value before and after."""
    jumps: list[str]
    """What may ruin the run."""


def effect_of(before: Steering, change: Change) -> Effect:
    """Return the effect of a change that would apply from its step on."""
    after = before.after([*before.changes, change])
    lines = []
    jumps = []
    for key, new in before.resolved(change).items():
        if key == MIX:
            mixes = before.history_at(change.step).mixes
            old = _mix(mixes[-1][1]) if mixes else "the sources of the start"
            lines.append(f"{key}: {old} -> {_mix(new)}")
            continue
        old = _value(before.newest, key)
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
    rest = before.total_steps - change.step
    new_rest = after.total_steps - change.step
    if new_rest < REST_SHARE * rest:
        jumps.append(f"the run ends after {new_rest:,} more steps, and not after {rest:,}")
    return Effect(lines, jumps)


def _value(settings: StepSettings, key: str) -> Any:
    section, _, name = key.partition(".")
    return getattr(getattr(settings, section), name)


def _mix(mix: Any) -> str:
    return described({MIX: mix}).partition("=")[2]


def _jump(old: float, new: float) -> str:
    if new < old:
        return f"falls by {min(99.9, 100 * (1 - new / old)) if new else 100:.3g} %"
    return f"rises to {new / old:,.1f} times its value".replace(".0 ", " ") if old else "rises from 0"
