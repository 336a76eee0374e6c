"""What is published does not grow with the machines that have ever come."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest

from checkpoint.format.errors import StoreError
from orchestrator.open_run.public_page import check, html, writer
from orchestrator.open_run.public_page.folder import PageFolder
from orchestrator.open_run.public_page.standings import Account, Standings, Start
from orchestrator.open_run.public_page.writer import MAX_RECENT, AccountFiles
from tests.orchestrator.open_run.public_page.open_run import ADA, BEN, OpenRun
from tests.orchestrator.open_run.public_page.test_writer import WatchedFolder, is_proven, summary, tokens

SCALE = 128


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    monkeypatch.setattr(writer, "SEGMENT_BYTES", writer.SEGMENT_BYTES // SCALE)
    monkeypatch.setattr(writer, "ROSTER_BYTES", writer.ROSTER_BYTES // SCALE)


def recorded_bytes(run):
    return sum(path.stat().st_size for path in run.page.glob("records/*"))


@pytest.mark.slow
def test_a_roster_larger_than_a_segment_costs_a_decision_no_more_also_across_restarts(tmp_path):
    added = []
    for machines in (1, 400):
        with contextlib.closing(OpenRun(tmp_path / str(machines))) as run:
            run.admit(machines)
            run.publish()
            before = recorded_bytes(run)
            for _ in range(4):
                run.admit(1)
                run.train(6)
                run.publish()
            added.append(recorded_bytes(run) - before)
            assert is_proven(run)
            assert summary(run)["format"] == "tessera.page/2"
    assert added[1] < 1.1 * added[0]


def test_a_rollback_finds_its_rosters_from_the_last_whole_one(run, monkeypatch):
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 3000)
    run.admit(40)
    for _ in range(20):
        run.admit(1)
        run.train(1)
    run.publish()
    run.roll_back(17)
    folder = WatchedFolder(run.page)
    page = run.writer(folder)
    page.publish(run.now)
    assert tokens(run)[BEN] == 1700
    assert not [name for name in folder.files if name.endswith("-00001.jsonl")]
    run.train(5)
    run.roll_back(2)
    page.publish(run.now)
    assert tokens(run)[BEN] == 200
    assert is_proven(run)


def test_the_state_has_only_the_accounts_and_forfeits_that_have_changed(tmp_path):
    folder = PageFolder(str(tmp_path))
    accounts = {str(number): Account("Ada", 1, 1) for number in range(MAX_RECENT)}
    standings = Standings([Start("s", 0, [], forfeits={"pardoned": (3, "1"), "out": (4, "2")})], accounts=accounts)
    files = AccountFiles(folder, 0)
    files.save(standings)
    accounts["7"].tokens += 1
    del standings.starts[0].forfeits["pardoned"]
    recent = files.save(standings)
    assert (list(recent.accounts), recent.forfeits, files.count) == (["7"], {"s/pardoned": None}, 1)
    restored = Standings([Start("s", 0, [])])
    AccountFiles(folder, 1).restore(restored, recent)
    assert restored == standings


@pytest.mark.parametrize("failing", ["accounts/00001.json", "state.json"])
def test_filed_accounts_are_counted_once_after_a_failed_upload(run, monkeypatch, failing):
    monkeypatch.setattr(writer, "MAX_RECENT", 2)
    folder = WatchedFolder(run.page)
    page = run.writer(folder)
    run.train(2)
    page.publish(run.now)
    run.train(3)
    folder.failing = failing
    with pytest.raises(StoreError):
        page.publish(run.now)
    run.publish()
    assert tokens(run)[BEN] == 500
    assert BEN not in (run.page / "state.json").read_text()
    (run.page / "accounts" / "00000.json").unlink()
    with pytest.raises(ValueError, match="damaged or gone"):
        run.writer()


def test_late_rows_of_absent_accounts_are_left_to_the_records_until_the_end(run, monkeypatch):
    for module in (writer, html, check):
        monkeypatch.setattr(module, "MAX_ROWS", 1)
    run.train(2)
    page = run.writer()
    page.publish(run.now)
    assert list(tokens(run)) == [ADA, "founders"]
    assert is_proven(run)
    assert check.check_page(str(run.page), lambda *_: True).rows[1].row.tokens == 200
    path = run.page / "run.json"
    honest = path.read_text()
    for false in (0, 5):
        path.write_text(honest.replace('"omitted_rows":1', f'"omitted_rows":{false}'))
        assert not is_proven(run)
    page.publish(replace(run.now, online={BEN: 1}))
    assert BEN in tokens(run)
    page.publish(run.now, is_last=True)
    assert BEN in tokens(run)
