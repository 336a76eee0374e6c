"""A replica that provides commits, and one that is behind."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from actors.steps.recovery.chunking import ChunksInMemory
from actors.steps.recovery.fetcher import StateFetcher
from actors.steps.recovery.provider import StateProvider
from actors.steps.recovery.transfer_messages import ChunkRequest, StateChunk, StateOffer, StateRequest, TransferKind
from actors.steps.shared.arrays import Float32, digest
from actors.steps.shared.effects import StoreChunk
from actors.steps.shared.events import ChunkStored, StateExported
from actors.steps.shared.step_state import PendingUpdate, StepContext
from tests.actors.steps.support.parts import STEP, average_hashes, clear, context, hash_of_average, mail, vector

STATE = vector(1, 2, 3, 4, 5)
"""Chunks of two, two and one."""


def provider(replicas: int = 4, **changes: Any) -> tuple[StepContext, StateProvider]:
    """s0a, which holds the commit of the step, and may be asked by the other replicas of stage 0."""
    one = context("s0a", (replicas, 2), leader="s1a", **changes)
    one.held.parameter_hash = "hash"
    return one, StateProvider(one)


def exported(commit: int = STEP) -> StateExported:
    """The shards have written the state of a commit."""
    return StateExported(commit, ChunksInMemory(STATE, 2))


def update(commit: int) -> PendingUpdate:
    average = vector(commit, 0, commit)
    return PendingUpdate(commit, average, 0.5, average_hashes(average, 2), 2)


def commit(one: StepContext, made: StateProvider, number: int) -> None:
    """One more commit is decided, and applied here."""
    one.paxos.decision = replace(one.decision, step=number, slot=one.decision.slot + 1)
    one.held.commit = number
    made.applied(update(number))


def state_offer(commit: int = STEP, timeline: int = 0) -> StateOffer:
    hashes = tuple(digest(part) for part in (STATE[:2], STATE[2:4], STATE[4:]))
    return StateOffer(TransferKind.STATE, commit, timeline, hashes, "hash", 1.0, 1)


def average_offer(commit: int) -> StateOffer:
    made = update(commit)
    hashes = (digest(made.average[:2]), digest(made.average[2:]))
    return StateOffer(TransferKind.AVERAGE, commit, 0, hashes, hash_of_average(made.average, 2), 0.5, 2)


def offers(one: StepContext) -> list[tuple[str, TransferKind, int]]:
    return [(to, offer.part, offer.commit) for to, offer in mail(one, StateOffer)]


def following(one: StepContext, made: StateProvider, *peers: str) -> None:
    """These peers have asked and were answered."""
    for peer in peers:
        made.on_request(peer, StateRequest(-1, 0))
    made.exported(exported())
    clear(one)


def behind(replicas: int = 3, held: int = -1, **changes: Any) -> tuple[StepContext, StateFetcher]:
    """s0a, whose shards hold nothing, or a commit before the one that the step needs."""
    one = context("s0a", (replicas, 2), leader="s1a", **changes)
    one.held.commit = held
    made = StateFetcher(one)
    one.held.built, made.state_length, made.gradient_length = True, len(STATE), 3
    return one, made


def asked(one: StepContext) -> list[tuple[str, TransferKind, int, int]]:
    """Chunks that were asked for since the last `clear`."""
    return [(to, get.part, get.commit, get.chunk) for to, get in mail(one, ChunkRequest)]


def chunk_of(offer: StateOffer, values: Float32, number: int) -> tuple[StateChunk, tuple[Float32]]:
    """A chunk of what was offered, cut in twos."""
    return StateChunk(offer.part, offer.commit, number), (values[2 * number : 2 * number + 2],)


def send(made: StateFetcher, peer: str, message: StateChunk, tensors: tuple[Float32]) -> None:
    """Send a chunk. What has to be stored, the disk stores at once."""
    effects = made._context.out
    before = len(effects)
    made.chunk(peer, message, tensors)
    for effect in [effect for effect in effects[before:] if isinstance(effect, StoreChunk)]:
        intact = digest(effect.values) == effect.digest
        made.stored(ChunkStored(effect.commit, effect.chunk, effect.digest, intact, effect.peer))


def give(made: StateFetcher, peer: str, offer: StateOffer, values: Float32) -> None:
    """Offer something, and send all of it."""
    made.offer(peer, offer)
    for number in range(len(offer.chunks)):
        send(made, peer, *chunk_of(offer, values, number))
