"""Small worlds in which decisions travel as in a large run."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import count

import pytest

from actors.messaging.registry import build_registry
from actors.steps.consensus.messages import Decided
from actors.steps.member import decision_transfer, roster_transfer
from actors.steps.recovery import download, provider
from actors.steps.recovery.transfer_messages import ChunkPage, ChunkRequest, StateRequest, TransferKind
from actors.steps.shared import effects, events
from tests.worlds.committee.seeds import CommitteeWorld
from tests.worlds.trace import Violation

REGISTRY = build_registry()


def with_newcomer(meddle=None) -> CommitteeWorld:
    """Return a run of six, with three voters, that has admitted a seventh."""
    world = CommitteeWorld(3, (3, 3), meddle=meddle, steps=100, few=0, committee_size=3, max_share=0.5)
    world.until(lambda: 0 in world.decided, "a commit")
    newcomer = world.arrive("new")
    world.peers.review()
    world.until(lambda: any("new" in record.counted for record in world.decided.values()), "it works")
    assert newcomer.core.is_admitted
    return world


def test_members_get_heads_and_a_newcomer_gets_pages_although_a_provider_lies(monkeypatch) -> None:
    for module in (download, roster_transfer):
        monkeypatch.setattr(module, "PAGE_BYTES", 100)
    pages, details, lies = Counter[str](), Counter[bool](), []

    def meddle(name, effect):
        message = getattr(effect, "message", None)
        if isinstance(effect, effects.Committed):
            details[not effect.omitted_details] += 1
            assert name in effect.record.counted or name == "new"
        if isinstance(message, Decided):
            assert not (message.decision.members or message.decision.assignments or message.decision.thin.details)
        if isinstance(message, ChunkPage):
            pages[name] += 1
            if name == next(iter(pages)):
                message = replace(message, data=message.data[::-1])
                lies.append(message.chunk)  # while it is the only provider, each of its decisions starts a download
        if isinstance(message, Decided | ChunkPage):
            return [replace(effect, message=REGISTRY.decode(REGISTRY.encode(message)))]
        return [effect]

    world = with_newcomer(meddle)
    assert len(pages) > 1 and min(pages.values()) > 3 and details[True] and details[False]
    assert world.repairs["ignored: a roster that is not the one that its decision names"] == lies.count(0) > 0


def test_a_world_finds_a_member_that_acts_without_the_new_assignments(monkeypatch) -> None:
    def keeps_the_old(head, known):
        is_unlucky = head.slot > 1 and head.thin.change and next(lookups) == 3  # the first two are the voters'
        return known(head.thin.change.base) if is_unlucky else roster_for(head, known)

    roster_for, lookups = decision_transfer.roster_for, count()
    monkeypatch.setattr(decision_transfer, "roster_for", keeps_the_old)
    with pytest.raises(Violation, match="with other assignments than others"):
        with_newcomer()


def test_a_world_finds_a_state_that_is_given_without_the_assignments(monkeypatch) -> None:
    def stranger_asks() -> None:
        world = CommitteeWorld(3, (2, 2), steps=100, few=0, committee_size=3, compute_s=0.1)
        world.until(lambda: world.named("s0r0").core.commit == 1, "a commit")
        stranger = world.arrive("stranger")
        world.crash(stranger)  # so it never asks for a stage
        for message in (StateRequest(-1, 1), ChunkRequest(TransferKind.STATE, 1, 0)):
            world.run(1.0 if isinstance(message, ChunkRequest) else 0.1)
            world.give(world.named("s0r0"), events.PeerUp(stranger.peer))
            world.give(world.named("s0r0"), events.Received(stranger.peer, message))

    stranger_asks()
    monkeypatch.setattr(provider, "may_hold", lambda context, peer, stage: True)
    with pytest.raises(Violation, match="gives its state to stranger without an assignment"):
        stranger_asks()
