"""A driver that attaches gets the decisions that participants have written on other nodes."""

import contextlib
from types import SimpleNamespace

import pytest

from orchestrator.ledger import catching_up, signed_records
from orchestrator.ledger.ledger_file import Ledger, LedgerFile
from orchestrator.run.features.feature import DriverContext
from orchestrator.run.participants.report import ReportOpener
from tests.orchestrator.open_run.public_page.open_run import OpenRun


@pytest.fixture
def run(tmp_path):
    with contextlib.closing(OpenRun(tmp_path)) as made:
        yield made


@contextlib.contextmanager
def written_on(node, run):
    """The decisions of the block reach only the folder of this node."""
    with contextlib.closing(LedgerFile(node, resume=True)) as file, pytest.MonkeyPatch.context() as patch:
        patch.setattr(run._ledger, "add", file.add)
        yield


@pytest.mark.parametrize("answer_bytes", [1, signed_records.MAX_ANSWER_BYTES])
def test_the_report_and_the_page_get_what_two_nodes_have_written(run, tmp_path, monkeypatch, answer_bytes):
    monkeypatch.setattr(signed_records, "MAX_ANSWER_BYTES", answer_bytes)
    monkeypatch.setattr(catching_up, "answers_in_time", lambda answers, seconds: answers)
    nodes = [tmp_path / name for name in ("of an earlier start", "second", "first", "idle")]
    with written_on(nodes[0], run):
        run.train(12)
    run.start(1)
    run.train(2)
    with written_on(nodes[2], run):
        run.train(2)
        run.decide(view_number=2)
    with written_on(nodes[1], run):
        run.train(3)
    openers = [ReportOpener(run.config, "", str(folder)) for folder in (run.report, *nodes)]
    assert openers[0].written_decisions(0) == []
    calls = [SimpleNamespace(remote=opener.written_decisions) for opener in openers]
    participants = [SimpleNamespace(actor=SimpleNamespace(written_decisions=call)) for call in calls]

    telemetry = openers[0]()
    telemetry.begin(run.genesis)
    catching_up.CatchingUp(DriverContext(run.config, run.report, telemetry, print, participants)).begin(
        run.config, None
    )
    assert telemetry.newest.commit == 7
    telemetry.finish("stopped")
    assert [proven.decision.slot for proven in Ledger(run.report)] == list(range(1, 10))
    page = run.writer()
    page.publish(run.now)
    assert not page.warning
