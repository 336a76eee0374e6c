"""Random events for one participant: messages with fields that nearly fit, answers of shards, losses and time."""

from __future__ import annotations

import dataclasses
import math
import random
import types
from enum import Enum
from typing import Any, Union, get_args, get_origin, get_type_hints

import numpy as np

from actors.messaging.registry import message_classes
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.membership_messages import Abort
from actors.steps.recovery.chunking import ChunksInMemory
from actors.steps.shared import events
from actors.steps.shared.known_copies import KnownCopies
from tests.actors.steps.support.builders import CONFIG, Desk, commit_of, decision_of, lead, report_of, voters

MEMBERS = voters(a=0, b=0, c=1, d=1)
KINDS = [kind for kind in message_classes() if kind is not Abort]
SCALARS: dict[type, tuple[Any, ...]] = {
    int: (0, 0, 1, 1, 2, 3, 4, 5, -1, 1000, 1 << 40),
    float: (0.0, 1.0, -1.0, math.nan, math.inf),
    str: ("a", "b", "c", "d", "x", ""),
    bool: (False, True),
    bytes: (b"", b"{}", bytes(16)),
    types.NoneType: (None,),
}
FIELDS: dict[str, tuple[Any, ...]] = {
    "commit": (3, 3, 3, 2, 4, -1),
    "config_hash": (CONFIG,),
    "parameter_hash": ("p", "p", "q", ""),
    "step": (3, 3, 3, 2, 4, -1),
    "view_number": (2, 2, 3, 1),
}


def value(rng: random.Random, kind: Any, name: str = "") -> Any:
    """A value of a type; `name`: of the field that it is for."""
    origin, inner = get_origin(kind), get_args(kind)
    if name in FIELDS or kind in SCALARS:
        return rng.choice(FIELDS.get(name) or SCALARS[kind])
    if origin in (Union, types.UnionType):
        return value(rng, rng.choice(inner))
    if origin is tuple:
        kinds = [inner[0]] * rng.randint(0, 3) if inner[-1] is Ellipsis else inner
        return tuple(value(rng, one) for one in kinds)
    if origin is dict:
        return {value(rng, inner[0]): value(rng, inner[1]) for _ in range(rng.randint(0, 3))}
    if issubclass(kind, Enum):
        return rng.choice(list(kind))
    if kind is Decision:
        return decision(rng)
    if kind is MemberReport:
        return report_of(3, rng.sample(range(4), rng.randint(0, 4)), unreachable=value(rng, tuple[str, ...]))
    hints = get_type_hints(kind)
    return kind(**{field.name: value(rng, hints[field.name], field.name) for field in dataclasses.fields(kind)})


def decision(rng: random.Random) -> Decision:
    """A commit, a change of view or a rollback."""
    members = rng.choice([MEMBERS, voters(b=0, c=1, d=1), voters(a=0, b=0, c=1), voters(a=1, b=0, c=1, d=1)])
    slot = rng.choice([5, 6, 6, 7, 9])
    if rng.random() < 0.5:
        return commit_of(members, slot, step=4, finished=rng.random() < 0.05)
    return decision_of(members, slot, rng.choice([1, 3, 3, 4]), view=3, rollbacks=rng.choice([(), (), ((3, 1),)]))


def message(rng: random.Random, desk: Desk) -> events.Received:
    """A message, mostly about the present slot and step, and from a peer that may send it."""
    kind, context = rng.choice(KINDS), desk.core.context
    made = value(rng, kind)
    present = {"slot": context.paxos.slot, "ballot": context.paxos.promised, "step_id": context.step_id}
    fits = {field.name for field in dataclasses.fields(kind) if field.name in present and rng.random() < 0.8}
    made = dataclasses.replace(made, **{name: present[name] for name in fits})
    peers = [peer for peer in (*"abcdx", context.leader.peer_id) if peer != context.me.peer_id]
    size = rng.choice([1, 4, 5])
    return events.Received(rng.choice(peers), made, (np.ones(size, np.float32),) * kind.channel.tensors)


def other(rng: random.Random) -> events.Event:
    """An event that is no message."""
    commit, peer = rng.choice([2, 3, 4]), rng.choice("bcdx")
    return rng.choice(
        [
            events.PeerLost(peer, "silent", gone=rng.random() < 0.5),
            events.PeerUp(peer),
            events.LeaveRequested("its machine is needed"),
            events.ShardsLost("killed"),
            events.ShardsReady("p", 1, True, 4, 5),
            events.Applied(commit, "p"),
            events.StateLoaded(commit, "p"),
            events.StateRestored(commit, "p"),
            events.StateExported(commit, ChunksInMemory(np.ones(5, np.float32))),
            events.StateNotExported(commit, "full"),
            events.StateNotLoaded(commit, "torn"),
            events.ChunkStored(commit, rng.choice([0, 1]), rng.choice([b"", bytes(16)]), rng.random() < 0.5, peer),
            events.SnapshotsListed(frozenset({(0, 2), (0, commit)})),
            events.CopiesChanged(KnownCopies((frozenset({2, commit}),), 2, 2, (1,))),
            events.CheckpointUnusable(0, commit, "torn"),
            events.CheckpointsListed(((0, commit),)),
            events.SaveFailed(0, commit, "full"),
        ]
    )


def happen(rng: random.Random, desk: Desk) -> None:
    """Let one random thing happen to a participant."""
    chance, core = rng.random(), desk.core
    if chance < 0.1:
        desk.wait(rng.choice([0.5, 3.0, 20.0]))
    elif chance < 0.2:
        counted = rng.choice([(), (0, 1), range(4)])
        lead(desk, {m.peer_id: report_of(core.step, counted) for m in MEMBERS if m != core.context.me})
    else:
        desk.give(message(rng, desk) if chance < 0.75 else other(rng))
