"""A run says in its terminal, its status and its report what does not hold as it was given."""

from __future__ import annotations

import pytest

import tessera
from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.environment.output.console import PlainConsole
from orchestrator.telemetry.telemetry import Telemetry
from orchestrator.telemetry.terminal.status_view import render_status, status_json
from tessera.testing import simulate
from tests.api.test_testing import TINY, _own_folder_and_parts  # noqa: F401

pytestmark = pytest.mark.slow
LACKING = "tolerates 0 liars instead of consensus.liars=1: that needs 4 voters, and it has 3"
THREE = {"model.num_layers": 3, "layout.stages": 3, "layout.replicas": 1, "train.steps": 2}


def told(result, kind):
    return [event["detail"] for event in result.report["events"] if event["kind"] == kind]


@pytest.fixture
def statuses(monkeypatch):
    seen = []
    take = Telemetry.status

    def recording(self, status):
        seen.append(status)
        take(self, status)

    monkeypatch.setattr(Telemetry, "status", recording)
    return seen


def test_three_voters_tolerate_no_liar_and_the_run_says_so(capsys, statuses):
    result = simulate(TINY, THREE | {"consensus.liars": 1, "averaging.outer_lr": 0.8}, progress=True)
    printed = " ".join(capsys.readouterr().out.split())
    assert printed.count(LACKING) == 1 and printed.count("averaging.outer_lr=0.8 has no effect") == 1
    assert result.report["tolerated_liars"] == 0 and len(told(result, "liars")) == len(told(result, "setting")) == 1
    PlainConsole(width=200).print(render_status(statuses[-1]))
    assert LACKING in capsys.readouterr().out and status_json(statuses[-1])["tolerated_liars"] == 0


def test_four_voters_need_no_word(statuses):
    result = simulate(TINY, {"consensus.liars": 1, "train.steps": 2})
    assert result.report["tolerated_liars"] == statuses[-1].tolerated_liars == 1 and not told(result, "liars")


def test_a_run_says_when_it_has_lost_the_fourth_voter_and_when_it_has_one_again():
    faults = ["leave stage-1/0 at step 2", "join at step 8"]
    result = simulate(TINY, {"consensus.liars": 1, "train.steps": 40, "emulate.delay_ms": 50}, faults=faults)
    lost, regained = told(result, "liars")
    assert LACKING in lost and "holds from now on" in regained and result.report["tolerated_liars"] == 0


def test_a_resume_of_a_run_without_packing_says_that_it_stays_off():
    rows = [
        {"messages": [{"role": "user", "content": f"{n}?"}, {"role": "assistant", "content": "Yes."}]}
        for n in range(40)
    ]
    tessera.register("source", "chats", lambda: rows)
    settings = {"data.source": "part:chats", "train.seq_len": 128, "layout.replicas": 1, "checkpoint.url": "kept"}
    simulate(TINY, settings | {"train.steps": 1})
    resumed = simulate(TINY, settings | {"train.steps": 2, "checkpoint.resume": "kept", "data.packing": True})
    (line,) = told(resumed, "setting")
    assert line.startswith("data.packing=true becomes false, because the run that it resumes")


def test_the_checkpoint_after_a_change_of_trustees_still_needs_all_three():
    sealed = {"layout.replicas": 1, "checkpoint.url": "kept", "train.steps": 1}
    simulate(TINY, sealed | {"checkpoint.trustees": ["a", "b", "c"], "checkpoint.threshold": 3})
    simulate(TINY, sealed | {"checkpoint.trustees": ["a", "b", "d"], "checkpoint.resume": "kept", "train.steps": 2})
    manifest, _ = newest_good(Store.open("kept"))
    assert manifest.id.commit == 2 and manifest.seal.needed == "3 of the trustees a, b, d"
