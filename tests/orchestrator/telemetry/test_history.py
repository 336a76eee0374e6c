"""A report keeps the steps of a run's earlier starts."""

import json

from orchestrator.environment.output.files import Journal
from orchestrator.telemetry.report.history import MAX_POINTS, NAME, carry_history, read_history
from orchestrator.telemetry.report.report import Report


def start(folder, steps, loss=1.0):
    """Do to the folder what a start does that trains these steps."""
    carry_history(folder, steps.start)
    journal = Journal(folder)
    for step in steps:
        validation = 2.0 if step % 50 == 0 else None
        journal.append({"step": step, "loss": loss, "validation_loss": validation, "tokens": 10, "seconds": 0.5})
    journal.close()


def test_steps_after_the_checkpoint_are_replaced_by_those_of_the_next_start(tmp_path):
    start(tmp_path, range(12), loss=3.0)
    start(tmp_path, range(8, 8))  # it fails before its first step
    start(tmp_path, range(8, 20), loss=2.0)
    start(tmp_path, range(16, 17))
    history = read_history(tmp_path)
    assert [(point.step, point.loss) for point in history] == [(step, 3.0 - (step >= 8)) for step in range(16)]
    assert (history[-1].steps_so_far, history[-1].tokens_so_far, history[-1].seconds_so_far) == (16, 160, 8.0)
    start(tmp_path, range(4, 5))  # the owner goes back to an older checkpoint
    assert [point.tokens_so_far for point in read_history(tmp_path)] == [10, 20, 30, 40]


def test_a_long_history_is_bounded_and_its_totals_stay_exact(tmp_path):
    for first in range(0, 12_000, 3000):
        start(tmp_path, range(first, first + 3000))
    history = read_history(tmp_path)
    assert len(history) <= MAX_POINTS + 1 and history[0].step == 0
    assert (history[-1].step, history[-1].tokens_so_far) == (8999, 90_000)
    assert sum(point.validation_loss is not None for point in history) > 100


def test_a_gap_takes_nothing_away_and_a_run_from_the_beginning_has_no_history(tmp_path):
    for steps in (range(8), range(8, 16), range(500, 503), range(503, 504)):
        start(tmp_path, steps)
    assert [point.step for point in read_history(tmp_path)] == [*range(16), 500, 501, 502]
    start(tmp_path, range(3))
    assert not read_history(tmp_path)


def test_the_report_and_its_page_have_the_history_and_survive_a_damaged_one(tmp_path):
    start(tmp_path, range(8))
    start(tmp_path, range(8, 8))
    Report("run").write(tmp_path)
    assert [point["step"] for point in json.loads((tmp_path / "report.json").read_text())["history"]] == list(range(8))
    assert "in 8 steps" in (tmp_path / "report.html").read_text()
    (tmp_path / NAME).write_text('{"steps": [{"step": "x"')
    Report("run").write(tmp_path)
    assert json.loads((tmp_path / "report.json").read_text())["history"] == []
