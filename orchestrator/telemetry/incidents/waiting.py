"""Says for whom a run waits.

A run cannot go on while a stage has no participant, or while too few voters are present for a quorum. A club of labs
may also wait for a disk with its checkpoint, or for the trustees who can decrypt it. The displays and the report call
`waiting_for` with each status, and show its sentence.

For example: `waiting for ada or bo (stage 1) and cy (for a majority)`.
"""

from __future__ import annotations

import re
from dataclasses import replace

from actors.interface.status import AwaitedStatus, MeshStatus, RunPhase
from orchestrator.telemetry.format.states import empty_stages
from orchestrator.telemetry.incidents.absence_style import absences_in
from orchestrator.telemetry.incidents.incident import MAX_NAMES, names

_OVER = (RunPhase.FINISHED, RunPhase.STOPPED, RunPhase.LEFT, RunPhase.FAILED)


def _needs(status: MeshStatus) -> list[tuple[str, str]]:
    """Return pairs of who is needed and what for. The name is empty for a stage that nobody is known to hold."""
    if status.phase == RunPhase.STARTING and status.away:  # the first decision needs all first members
        return [(name, f"stage {stage}") for name, stage in sorted(status.away.items())]
    if status.awaited is not None:
        return _needs_of_labs(status.awaited)
    needs = []
    named = set[str]()
    for stage in empty_stages(status):
        absent = sorted(name for name, held in status.away.items() if held == stage)[:MAX_NAMES]
        needs.append((" or ".join(absent), f"stage {stage}"))
        if len(absent) == 1:  # this one has to return anyway, so it is not named again for its vote
            named.update(absent)
    lost = sorted(vote.name for vote in status.votes if vote.lost and vote.name in status.away.keys() - named)
    lacking = status.quorum - (len(status.votes) - len(lost))
    if lost and lacking > 0:
        how_many = f"{lacking} of " if lacking < len(lost) else ""
        needs.append((f"{how_many}{names(lost)}", "for a majority"))
    return needs


def _needs_of_labs(awaited: AwaitedStatus) -> list[tuple[str, str]]:
    needs = [(" or ".join(labs), f"stage {stage}") for stage, labs in sorted(awaited.disks.items())]
    if awaited.for_checkpoint and not needs:
        needs.append((" or ".join(awaited.for_checkpoint), "to open the checkpoint"))
    return needs or [("the trustees", "no disk has the run's state")]


def _way_out(status: MeshStatus) -> str:
    """Return a clause on how the trustees of a club of labs can end a wait for an absent lab's disk.

    It is empty for any other wait, and if some stage has no machine but the absent ones.
    """
    if status.awaited is None or status.awaited.for_checkpoint:
        return ""
    absent = [name for labs in status.awaited.disks.values() for name in labs]
    others = tuple(member for member in status.participants if member.name not in absent)  # gossip may be behind
    if empty_stages(replace(status, participants=others)):
        return ""
    if status.checkpoint is not None:
        commit = status.checkpoint[1]
        command = f"tessera set {status.run_id} checkpoint.resume_commit={commit}"
        return f"; to give up the steps after {commit:,} instead, the trustees run `{command}`"
    if absent:
        lab = re.sub(r"-[0-9]+$", "", absent[0])  # a further node has a number after its lab's name
        return f"; if {lab} is gone for good, a trustee proposes `tessera trustee remove {lab}`"
    return ""


def needed_people(status: MeshStatus) -> list[str]:
    """Return the people whom `waiting_for` names, without the reasons: `Ada`, `Bo or Cy`."""
    needs = [] if status.phase in _OVER else _needs(status)
    return list(dict.fromkeys(who or "another member" for who, _ in needs))


def waiting_for(status: MeshStatus) -> str:
    """Return what has to happen before the next step, with the names of those who are needed; empty if nothing."""
    if status.phase in _OVER:
        return ""
    if needs := [f"{who} ({why})" if who else f"a machine for {why}" for who, why in _needs(status)]:
        return f"waiting for {names(needs)}{absences_in(status).wait_hint(status)}{_way_out(status)}"
    return status.paused and f"waiting: {status.paused}"


def awaited_members(status: MeshStatus) -> str:
    """Return the sentence of `waiting_for` if the run waits for somebody who is absent, and else an empty text."""
    text = waiting_for(status)
    return text if text.startswith("waiting for") else ""
