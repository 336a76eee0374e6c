"""The last stage gives the scores of a sealed head only under a grant, and within its budget."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce
from types import SimpleNamespace

import pytest

from actors.club.agreed_file import Agreed
from actors.inference.serving.grants import Grant, ScoreRules
from actors.inference.serving.requests import Reason, Request
from actors.inference.serving_driver import StoredSpentScores
from actors.interface.config import MeshConfig
from checkpoint.sealing.format.keys import PrivateKey
from tests.actors.inference.serving.world import World

ADA, BO, CY, STRANGER = map(PrivateKey, ("ada", "bo", "cy", "ada"))
RULES = ScoreRules(False, "owner", "club", tuple(str(key.public) for key in (ADA, BO, CY)), 2)
TERMS = Grant("owner", "club", 0, "ann", 25, b"1")


def signed(*keys, **changes):
    return reduce(Grant.signed_by, keys, replace(TERMS, **changes))


def asking(grant, **changes):
    return Request(tuple(range(20)), 1, account="ann", score_from=11, grant=str(grant), **changes)


def test_each_token_gets_its_score_once_also_over_pieces_a_cache_and_a_loss():
    world = World([1, 2], scores=ScoreRules(is_head_public=True), park_ticks=100)
    world.answer(Request(tuple(range(600)), 1))
    stream = world.ask("s0r0", Request(tuple(range(600)), 9, score_from=100))
    world.run(9, lambda: len(stream.ids) == 3)
    world.kill(stream.updates[0].route[1].name)
    world.finish(stream)
    assert [-score.logprob for one in stream.updates for score in one.scores] == [*range(100, 600), *stream.ids]
    assert (stream.updates[0].cached_tokens, len(stream.ids)) == (99, 9)


@pytest.mark.parametrize(
    ("request_", "words"),
    [
        (asking(""), "need a grant"),
        (asking(str(signed(ADA, BO))[:-9]), "need a grant"),
        (asking(signed(ADA, STRANGER)), "has 1"),
        (asking(replace(TERMS, signatures=signed(ADA).signatures * 2)), "has 1"),
        (asking(replace(signed(ADA, BO), tokens=99)), "has 0"),
        (asking(signed(ADA, BO, commit=1)), "not for commit 0"),
        (asking(signed(ADA, BO, training="other")), "of club"),
        (asking(signed(ADA, BO, account="bob")), "another API key"),
        (asking(signed(ADA, BO), alternatives=1), "give it away"),
        (Request((1,), 1, bias=((2, 1.0),)), "give it away"),
    ],
)
def test_without_a_fitting_grant_nothing_is_computed(request_, words):
    world = World([1, 1], scores=RULES)
    refusal = world.answer(request_).refusal
    assert refusal.reason is Reason.NOT_ALLOWED and words in refusal.text
    assert not world.nodes["s1r0"].batches


def test_the_budget_holds_for_simultaneous_requests_other_signers_and_a_restart(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for signers, answered in (((ADA, BO), 2), ((BO, CY), 0)):
        world = World([1, 1], scores=RULES)
        world.nodes["s1r0"].protocol.context.spent = StoredSpentScores()
        world.finish(*(streams := [world.ask(name, asking(signed(*signers))) for name in ("s0r0", "s1r0") * 2]))
        assert sum(len(one.scores) for stream in streams for one in stream.updates) == 10 * answered
        assert all("has 5 left" in stream.refusal.text for stream in streams if not stream.ids)


def test_a_standing_grant_has_the_budget_that_the_last_stages_own_log_gives_it(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    standing = Grant("", "", 0, "", 0, b"secret")
    world = World([1, 1], scores=RULES)
    checkpoint = SimpleNamespace(first_timeline=7)
    member = SimpleNamespace(folder=str(tmp_path / "Ada"), mesh=MeshConfig(hosted=True), checkpoint=checkpoint)
    world.nodes["s1r0"].protocol.context.spent = StoredSpentScores(member)
    Agreed(6, scores={standing.id: 15}).write(tmp_path)  # of an earlier run
    assert "has not heard" in world.answer(asking(standing)).refusal.text
    Agreed(7, scores={standing.id: 15}).write(tmp_path)
    assert "has not heard" in world.answer(asking(replace(standing, nonce=b"guess"))).refusal.text
    assert world.answer(asking(standing)).ids
    assert "has 5 left" in world.answer(asking(standing)).refusal.text
