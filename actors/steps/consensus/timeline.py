"""Timelines: after a rollback or a resume, the run continues from an earlier commit on the next timeline.

Later commits may then exist twice, on the abandoned timeline and on the next one. State and messages of an abandoned
one must not be used any more. PostgreSQL calls the branch after a point-in-time restore a timeline, too.

For example, a run that returns from step 120 to commit 100 has the rollbacks `((120, 100),)`. Its commits up to 100 are
on timeline 0, and the new commit 101 is on timeline 1.
"""

from __future__ import annotations

from collections.abc import Sequence

Returns = tuple[tuple[int, int], ...]
"""(Step that was being computed, commit to which the run returned) of each rollback, the newest last."""
MAX_ROLLBACKS = 1 << 12
_STEPS = 1 << 32


def step_id(timeline: int, step: int) -> int:
    """Return timeline and step as one number. It is higher than all numbers of earlier timelines."""
    return timeline * _STEPS + step


def step_of(step_id: int) -> int:
    """Return the step of a number that `step_id` returned."""
    return step_id % _STEPS


def follows(known: int, received: int) -> bool:
    """Whether a message is from the next timeline, so that its rollback is not known here yet."""
    return received // _STEPS == known // _STEPS + 1


def timeline_of(rollbacks: Returns, commit: int, first: int = 0) -> int:
    """Return the timeline on which a commit was made that the newest timeline contains.

    Args:
        rollbacks: of the run.
        commit: its number.
        first: the run's first timeline.
    """
    for number in range(len(rollbacks), 0, -1):
        if commit > rollbacks[number - 1][1]:
            return first + number
    return first


def rollback_error(known: Returns, step: int, proposed: Returns, next_step: int, longest: int = 1) -> str:
    """Return why a decision cannot follow on the current one; empty if it can.

    Args:
        known: rollbacks until now.
        step: the current step.
        proposed: rollbacks in the proposed decision.
        next_step: its step.
        longest: steps that one decision may commit.
    """
    if proposed == known:
        return "" if step <= next_step <= step + longest else f"step {next_step} cannot follow on step {step}"
    if proposed[:-1] != known or len(proposed) > MAX_ROLLBACKS:
        return "earlier rollbacks are missing"
    if proposed[-1] != (step, next_step) or not 0 <= next_step <= step:
        return f"its last rollback is not from step {step} to commit {next_step}"
    return ""


def plausible_rollbacks(rollbacks: Sequence[tuple[int, int]]) -> bool:
    """Whether these can be the rollbacks of a run."""
    return len(rollbacks) <= MAX_ROLLBACKS and all(0 <= commit <= step < _STEPS for step, commit in rollbacks)
