"""How long the process that a stopped job leaves behind waits for the last checkpoint."""

from types import SimpleNamespace

import pytest

from checkpoint.catalog import CheckpointState
from orchestrator.config.loading import load
from orchestrator.run.checkpoints import stopped_job
from orchestrator.run.ending.stopping import last_checkpoint_limit_s


def waited_s(tmp_path, monkeypatch, newest):
    """`newest`: second -> commit and state of the newest checkpoint from then on. The driver knows commit 54."""
    slept = []

    def catalog(store):
        commit, state = newest[max(second for second in newest if second <= sum(slept))]
        return [SimpleNamespace(id=SimpleNamespace(commit=commit), state=CheckpointState[state])]

    monkeypatch.setattr(stopped_job, "catalog", catalog)
    config = load(None, [f"checkpoint.url={tmp_path}"])
    stopped_job.wait_for_checkpoint(config, 54, slept.append)
    return sum(slept), last_checkpoint_limit_s(config)


@pytest.mark.parametrize(
    "newest",
    [
        {0: (20, "GOOD"), 7: (54, "UNFINISHED"), 15: (54, "GOOD")},
        {0: (54, "GOOD"), 2: (55, "UNFINISHED"), 15: (55, "GOOD")},
    ],
    ids=["an older one is there", "the run was a step ahead"],
)
def test_it_waits_until_the_checkpoint_of_the_last_step_is_complete(tmp_path, monkeypatch, newest):
    seconds, limit_s = waited_s(tmp_path, monkeypatch, newest)
    assert 15 <= seconds < limit_s


def test_it_gives_up_when_the_participants_would_have(tmp_path, monkeypatch):
    seconds, limit_s = waited_s(tmp_path, monkeypatch, {0: (20, "GOOD")})
    assert seconds == pytest.approx(limit_s, abs=1)
