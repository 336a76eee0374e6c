"""A participant whose acceptor file cannot be read does not vote as the voter that it was: it joins as a new one."""

from __future__ import annotations

import hashlib

import pytest

from actors.participant.storage.stable_storage import ACCEPTOR
from actors.transport.wire.schema import pack
from tests.integration.helpers import assert_trained, committed, spec
from tests.worlds.runtime.numpy_model import RUN
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace

OLD = pack({"run_id": RUN, "vote": {"life": 1, "promised": 2}})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "reason"),
    [
        pytest.param(b"", "is empty", id="empty"),
        pytest.param(b"x" * 100, "is damaged", id="damaged"),
        pytest.param(hashlib.blake2b(OLD, digest_size=16).digest() + OLD, "has format 1", id="old format"),
    ],
)
def test_a_participant_without_its_acceptor_state_is_a_new_voter(content: bytes, reason: str) -> None:
    with RuntimeWorld(1, [3], spec(1, 3, steps=16, validate_every=0), compute_s=0.6, trace=Trace()) as world:
        committed(world, 2)
        home = world.named("s0r2")
        assert home.participant is not None
        before = home.participant.context.me.generation
        world.crash(home)
        assert (home.folder / ACCEPTOR).stat().st_size > 0
        (home.folder / ACCEPTOR).write_bytes(content)
        home.lost_generations.add(before)
        world.restart(home)
        world.until(lambda: home.participant is not None and home.participant.is_voter, 300, "its return")
        assert home.runtime is not None and home.participant.context.me.generation > before
        events = [event for _, event in home.runtime.log.events if event.name == "AcceptorStateLost"]
        assert len(events) == 1 and reason in events[0].data["reason"]
        world.settle(600)
        assert_trained(world)
