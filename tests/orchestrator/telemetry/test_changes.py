"""The owner's changes, rollbacks after spikes and scheduled evaluations, in the report, the terminal and wandb."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from unittest import mock

from actors.interface.status import Event
from actors.run_events.steering import SettingsSteered
from orchestrator.environment.output.evaluations import Figure
from orchestrator.telemetry.incidents.evaluations import Evaluated
from orchestrator.telemetry.incidents.log import IncidentLog
from orchestrator.telemetry.page.html import render_page
from orchestrator.telemetry.sinks.wandb_sink import WandbSink
from orchestrator.telemetry.telemetry import Telemetry
from sharding.plan.steering import Change
from tests.orchestrator.telemetry import runs

CHANGES = (Change(4, json.dumps({"optimizer.lr": 0.001}), b"signed"), Change(8, skipped=96))
STATUS = replace(runs.status([], 12, 20), changes=CHANGES)


def test_the_plots_of_loss_and_speed_have_a_mark_for_each_change():
    report = runs.report(2, 2, 12)
    Telemetry(report).status(STATUS)
    page = render_page(report.to_dict())
    assert page.count('class="change steered"><title>after step 4\noptimizer.lr=0.001<') == 2
    assert page.count('class="change spiked"><title>after step 8\nrollback after a loss spike, 96 samples') == 2


def test_a_change_that_all_participants_report_is_told_once():
    log = IncidentLog(0.0)
    for name in ("Ada", "Ben"):
        log.add(Event.of(SettingsSteered(4, "optimizer.lr=0.001", 20), 1.0, name))
    assert [one.sentence for one in log.finish(9.0)] == ["from step 4 on, optimizer.lr=0.001"]


def test_changes_and_evaluations_reach_wandb_once(tmp_path, monkeypatch):
    wandb = mock.Mock()
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    sink = WandbSink("offline", "tessera", "run", tmp_path / "run", {})
    sink.status(STATUS)
    sink.status(STATUS)
    sink.event(Event.of(Evaluated(10, 12, (Figure("piqa", "acc", "4 examples", 0.5),)), 1.0, ""))
    sink.close()
    changed, skipped, evaluated = (call.args[0] for call in wandb.init.return_value.log.mock_calls)
    assert (changed["step"], changed["change/optimizer.lr"], changed["change"]) == (4, 0.001, "optimizer.lr=0.001")
    assert (skipped["step"], skipped["change/skipped_samples"]) == (8, 96)
    assert evaluated == {"step": 12, "eval/piqa/acc": 0.5}
