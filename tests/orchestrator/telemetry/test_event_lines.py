"""The journal of events has a bound for each day."""

from __future__ import annotations

import json

from actors.interface.status import Event
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks import recorder


def test_the_journal_says_when_it_leaves_events_out_and_continues_the_next_day(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(recorder, "MAX_EVENT_LINES", 2)
    now = [0.0]
    sink = recorder.Recorder(Report("run"), tmp_path, clock=lambda: now[0])
    for hour in (0, 1, 2, 3, 25):
        now[0] = 3600.0 * hour
        sink.event(Event(now[0], "refused", "one", f"hour {hour}"))
    sink.close()
    said = [json.loads(line)["detail"] for line in (tmp_path / "events.jsonl").read_text().splitlines()]
    notice = "events.jsonl takes 2 events a day, and lacks those of the next 22.0 hours"
    assert said == ["hour 0", "hour 1", notice, "hour 25"]
