"""What a relay cannot do with the messages that it passes on."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from actors.transport.aside_router import WINDOW, Envelopes
from actors.transport.connections.messages import LinkGossip
from actors.transport.security.identity import Identity
from actors.transport.wire.errors import WireError

NEWS = LinkGossip(b"news")


def envelopes(folder: Path, run_id: str = "run") -> Envelopes:
    return Envelopes(Identity.load_or_create(folder), run_id)


@pytest.mark.parametrize(
    "change",
    [{"to": "eve"}, {"sender": "0" * 64}, {"number": 1}, {"content": b""}, {"hops_left": 4}, {"hops_left": -1}],
)
def test_a_changed_envelope_is_refused(tmp_path: Path, change: dict[str, Any]) -> None:
    sealed = replace(envelopes(tmp_path / "ann").seal("bob", NEWS), hops_left=3)
    envelopes(tmp_path / "bob").check(sealed)
    with pytest.raises(WireError):
        envelopes(tmp_path / "bob").check(replace(sealed, **change))
    with pytest.raises(WireError):
        envelopes(tmp_path / "bob", "another run").check(sealed)


def test_an_envelope_is_taken_once_even_if_it_was_overtaken(tmp_path: Path) -> None:
    ann, bob = envelopes(tmp_path / "ann"), envelopes(tmp_path / "bob")
    first, second, *later = (ann.seal("bob", NEWS) for _ in range(WINDOW + 2))
    assert [bob.admits(one, 0.0) for one in (second, first, first, second)] == [True, True, False, False]
    assert all(bob.admits(one, 0.0) for one in later)
    assert not bob.admits(first, 0.0)
    assert bob.admits(envelopes(tmp_path / "ann").seal("bob", NEWS), 0.0), "after a restart"


def test_a_flood_costs_only_its_sender(tmp_path: Path) -> None:
    ann, bob, relay = (envelopes(tmp_path / name) for name in ("ann", "bob", "relay"))
    assert sum(relay.admits(ann.seal("x", LinkGossip(bytes(50_000))), 0.0) for _ in range(20)) == 5
    assert relay.admits(bob.seal("x", NEWS), 0.0)
    assert relay.admits(ann.seal("x", NEWS), 1.0)


def test_a_relay_passes_a_few_copies_on_and_only_its_own_repeats_cost_the_sender(tmp_path):
    ann, first, later = (envelopes(tmp_path / name) for name in ("ann", "first", "later"))
    large = [ann.seal("x", LinkGossip(bytes(50_000))) for _ in range(3)]
    assert sum(later.admits(one, 0.0, 4) for one in large for _ in range(6)) == 12
    assert sum(first.admits(one, 0.0, 4, from_sender=True) for one in large for _ in range(6)) == 5
