"""A resume keeps a chosen threshold. Where it falls, the owner and the trustees hear both figures."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId
from checkpoint.format.seal import SealTerms
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.trustees.rules import Policy, run_refusal
from sharding.plan.layer_shares import LayerShares
from tests.checkpoint.support.small_checkpoint import save

OWNER = PrivateKey("owner").public
KEYS = {name: str(PrivateKey(name).public) for name in "abcde"}
SHARES = (0.1, 0.4, 0.4, 0.1)


def terms(names, threshold):
    return SealTerms(str(OWNER), "a-run", "a-run", tuple(KEYS[name] for name in names), threshold, SHARES, 0.5)


@pytest.mark.parametrize(
    ("before", "chosen", "after", "given", "needed", "said"),
    [
        ("abc", 3, "abd", 0, 3, ""),
        ("abc", 3, "abc", 0, 3, ""),
        ("abc", 3, "", 0, 3, ""),
        ("abcd", 3, "abc", 0, 3, ""),
        ("abcd", 4, "abcde", 0, 4, ""),
        ("abc", 0, "abd", 0, 2, ""),
        ("abc", 3, "ab", 0, 2, "falls from 3 of 3 trustees to 2 of 2"),
        ("abc", 3, "abd", 2, 2, "falls from 3 of 3 trustees to 2 of 3"),
        ("abcd", 0, "abc", 0, 2, "falls from 3 of 4 trustees to 2 of 3"),
        ("abc", 1, "abd", 0, 2, "checkpoint.threshold=2 (was 1)"),
    ],
)
def test_a_resume_keeps_a_chosen_threshold_or_says_both(
    tmp_path, monkeypatch, before, chosen, after, given, needed, said
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    sealed = terms(before, chosen or len(before) // 2 + 1)
    store = str(tmp_path / "store")
    save(Store.open(store), CheckpointId(0, 1), config=f"checkpoint: {{threshold: {chosen}}}", seal=sealed)
    settings = {"resume": store, "resume_commit": 1, "trustees": [KEYS[name] for name in after], "threshold": given}
    events = []
    resumed = resolve_checkpoint(load(layers=[{"checkpoint": settings}]), events.append)
    lines = [event.sentence for event in events if "threshold" in event.sentence]
    assert resumed.checkpoint.trustees_needed == needed
    assert len(lines) == bool(said) and said in "".join(lines)


def test_a_trustee_allows_a_new_person_and_still_holds_her_least_threshold():
    model = LayerShares(SHARES, (range(2), range(2, 4)), 0.5)
    run = CheckpointConfig(trustees=[KEYS[name] for name in "abd"], owner=str(OWNER), training="a-run")
    strict = Policy(frozenset({OWNER}))
    bounded = replace(strict, allows_changes=True, min_threshold=3)
    for policy in (strict, bounded):
        assert "from 3 of 3 trustees to 2 of 3" in run_refusal(policy, terms("abc", 3), run, model).reason
    assert run_refusal(bounded, terms("abc", 3), replace(run, threshold=3), model) is None
    assert run_refusal(bounded, terms("abc", 2), run, model) is None, "nothing is lowered"
