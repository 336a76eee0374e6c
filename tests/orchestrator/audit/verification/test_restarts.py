"""The records of a training go on over the restarts of its drivers, and an honest run is never called wrong."""

from __future__ import annotations

import asyncio
import io
import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from actors.club.decision_archive import PENDING, DecisionArchive, pages_of, publish, write_page
from actors.participant.decision_history import DecisionHistory
from actors.participant.packed_decisions import packed
from actors.steps.consensus.decision import Decision
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.club.folder import missed_records
from orchestrator.club.folder.missed_records import MissedRecords
from orchestrator.environment.output.console import PlainConsole
from orchestrator.ledger.ledger_file import LedgerFile, read_ledger
from orchestrator.run.participants.report import open_telemetry, report_folder
from orchestrator.telemetry.driver_outputs import add_driver_outputs
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.audit.shares.test_shares import served
from tests.orchestrator.audit.verification.signed_run import COUNTED, SignedRun, credit, edit
from tests.orchestrator.telemetry.runs import participants, status

pytestmark = pytest.mark.slow
QUIET = ["telemetry.wandb=disabled", "telemetry.live_page=false", "telemetry.ray_metrics=false", "train.steps=6"]


def story(members):
    """Slots 2 to 5 commit four steps, 6 changes the view, 7 gives up two steps, and 8 to 11 lead to six steps."""
    stages = {one.name: one.stage for one in members}
    for slot, step in enumerate([0, 1, 2, 3, 4, 2, 2, 3, 4, 5], 2):
        era = int(slot >= 7)
        record = commit_record(step, counted=COUNTED, stages=stages, era=era, slot=slot, tokens=400, loss=9 / slot)
        decided = (step, None) if slot in (6, 7) else (step + 1, record)
        yield Decision(slot, 1 + (slot >= 6), members, *decided, rollbacks=((4, 2),) * era)


class Machine:
    """Starts drivers for one site of a signed run."""

    def __init__(self, root, run, name="host"):
        self.run, self.decisions = run, read_ledger(run.folder / "report")[1]
        self.config = replace(
            run.config,
            mesh=replace(run.config.mesh, hosted=True),
            telemetry=replace(run.config.telemetry, output=str(root / name)),
            checkpoint=replace(run.config.checkpoint, url=str(root / "store")),
        )
        self.folder, self.store = report_folder(self.config), Store.open(str(root / "store"))

    def drive(self, first, last, *, resume=True, genesis=None, killed=False):
        """See these slots, and return what is printed. A driver that is `killed` does not write its last report."""
        console = PlainConsole(file=io.StringIO(), width=200)
        telemetry = open_telemetry(self.config, self.folder, "", console, resume=resume, add_outputs=add_driver_outputs)
        telemetry.begin(genesis or self.run.genesis)
        missed = MissedRecords(self.config, telemetry.recovered)
        missed.look()
        telemetry.status(status(participants(2, 2), 0, 6))
        for proven in self.decisions[first - 1 : last]:
            telemetry.decided(proven)
            if proven.decision.record is not None:
                telemetry.commit(proven.decision.record)
        missed.close()
        before = (self.folder / "report.json").read_bytes()
        telemetry.finish("stopped")
        assert not telemetry.report_problem
        if killed:
            (self.folder / "report.json").write_bytes(before)
        return console.file.getvalue()

    def page(self, decisions):
        entries = [packed(one, details=True) for one in decisions]
        write_page(self.store, self.run.genesis.config_hash, decisions[0].decision.slot, entries)

    @property
    def report(self):
        return json.loads((self.folder / "report.json").read_text())


def signed(folder, plan=story, settings=()):
    run = SignedRun(folder, plan=plan, settings=[*QUIET, *settings])
    run.write()
    return run


@pytest.fixture
def host(tmp_path):
    return Machine(tmp_path, signed(tmp_path / "keys"))


@pytest.fixture
def asked(capsys):
    def ask(command, machine, *names):
        assert main([command, str(machine.folder), "--json"]) == 0, capsys.readouterr()
        answer = json.loads(capsys.readouterr().out)
        return [answer[name] for name in names]

    return ask


def test_report_ledger_and_progress_go_on_after_a_restart(host, asked):
    host.drive(1, 4)
    started = host.report["started"]
    printed = host.drive(3, 11)
    assert "machine knows is 3" in printed and "step 2/6" not in printed and "step 4/6" in printed
    assert asked("verify", host, "decisions", "steps", "behind") == [11, 6, []]
    assert host.report["started"] == started and len(host.report["participants"][0]["segments"]) == 2
    assert not list(host.folder.glob("*.1.jsonl"))


@pytest.mark.parametrize("written", range(1, 11))
def test_a_report_from_any_earlier_moment_is_only_behind(host, asked, capsys, written):
    host.drive(1, written)
    asked("verify", host)
    host.drive(written + 1, 11, killed=True)
    first = {1: 1, 2: 2, 8: 4, 9: 5, 10: 6}.get(written, 3)
    assert asked("verify", host, "steps", "behind") == [6, [[first, 6]]]
    edit(host.folder / "report.json", lambda report: report["totals"].update(tokens=7))
    assert main(["verify", str(host.folder)]) == 1 and "Wrong: the totals" in capsys.readouterr().out


@pytest.mark.parametrize("name", ["decisions.jsonl", "metrics.jsonl"])
@pytest.mark.parametrize("lost", [1, 40, 10**6])
def test_a_power_cut_may_tear_the_last_lines(host, asked, name, lost):
    host.drive(1, 9, killed=True)
    (host.folder / name).write_bytes((host.folder / name).read_bytes()[:-lost])
    host.page(host.decisions[:9])
    host.drive(10, 11)
    assert asked("verify", host, "decisions", "behind") == [11, []]


def test_ledgers_that_restarts_have_renamed_are_read_together(host, asked):
    for first, last in ((1, 5), (5, 8), (9, 11)):
        host.drive(first, last, resume=False)
    assert asked("verify", host, "decisions", "behind") == [11, [[1, 3]]]


def test_a_decision_that_a_participant_has_written_is_not_repeated_by_its_driver(host):
    writers = [LedgerFile(host.folder, resume=True) for _ in range(2)]
    writers[0].begin(host.run.genesis)
    for proven in host.decisions:
        writers.reverse()
        for writer in writers:
            writer.add(proven)
    for writer in writers:
        writer.close()
    assert [one.decision.digest for one in read_ledger(host.folder)[1]] == [x.decision.digest for x in host.decisions]


def test_another_training_with_the_same_id_gets_its_own_records(host, asked, tmp_path):
    host.drive(1, 11)
    assert "step 1/6" in Machine(tmp_path, signed(tmp_path / "other")).drive(1, 2)
    assert asked("verify", host, "steps", "behind") == [1, []] and (host.folder / "decisions.1.jsonl").exists()


def test_a_gap_is_missing_until_true_pages_fill_it(host, asked, capsys):
    host.drive(1, 2)
    host.page([replace(one, decision=credit(one.decision)) for one in host.decisions[2:5]])
    write_page(host.store, host.run.genesis.config_hash, 3, [b"no decision"] * 8)
    host.drive(10, 10)
    for command in ("verify", "shares"):
        assert main([command, str(host.folder)]) == 1
        assert "Missing: " in (text := capsys.readouterr().out) and "Wrong" not in text
    host.page(host.decisions[1:6])
    host.page(host.decisions[4:9])
    assert "step 4/6" not in host.drive(11, 11)
    assert asked("verify", host, "decisions", "behind") == [11, []] and asked("shares", host, "missing") == [[]]


def test_a_late_guest_proves_the_run_from_its_beginning(host, asked, monkeypatch):
    monkeypatch.setattr(missed_records.StoredRuns, "named", lambda self, run_id: [host.run])
    joined = replace(host.run.genesis, members=(), signature="")
    host.drive(8, 9, genesis=joined)
    assert asked("verify", host, "from_beginning", "steps") == [False, 2]
    host.page(host.decisions[:8])
    for slot in (10, 11):
        host.drive(slot, slot, genesis=joined)
    assert asked("verify", host, "from_beginning", "steps", "behind") == [True, 6, []]


def test_members_publish_only_what_no_true_page_has(host, tmp_path):
    config_hash = host.run.genesis.config_hash
    host.page([replace(one, proof=replace(one.proof, votes={})) for one in host.decisions])
    for name, seen in (("ada", host.decisions[:4] + host.decisions[8:]), ("ben", host.decisions)):
        (folder := tmp_path / name).mkdir()
        archive = DecisionArchive(folder, "", config_hash, pytest.fail)
        for proven in seen:
            archive.decided(proven)
        publish(folder, host.store)
        assert not list((folder / PENDING).iterdir())
    assert [(one.first, one.last) for one in pages_of(host.store, config_hash)] == [(1, 4), (1, 11), (5, 8), (9, 11)]


def test_decisions_that_the_disk_has_refused_are_written_with_the_next_one(host, tmp_path):
    folder, said = tmp_path / "ada", []
    archive = DecisionArchive(folder, "", "hash", said.append)
    history = DecisionHistory(folder, "hash", said.append)
    for proven in host.decisions:
        if proven.decision.slot == 3:
            folder.mkdir()
        archive.decided(proven)
        history.add(proven)
    publish(folder, host.store)
    (page,) = pages_of(host.store, "hash")
    assert list(page.read(host.store)) == list(history.since(1)) == list(host.decisions)
    assert len(said) == 2


def test_a_last_decision_that_the_disk_has_refused_is_published_once_there_is_room(host, tmp_path, monkeypatch):
    for name in ("RETRY_S", "TURN_S"):
        monkeypatch.setattr(f"actors.club.decision_archive.{name}", 0.01)
    folder, store = tmp_path / "ada", Store.open(str(tmp_path))

    async def published():
        archive = DecisionArchive(folder, str(tmp_path), "hash", lambda event: None)
        archive.decided(host.decisions[0])
        task = asyncio.create_task(archive.run())
        await asyncio.sleep(0)  # its first attempt fails, too
        folder.mkdir()
        while not (pages := pages_of(store, "hash")):
            await asyncio.wait([task], timeout=0.01)
        return pages

    (page,) = asyncio.run(asyncio.wait_for(published(), 60))
    assert list(page.read(store)) == [host.decisions[0]]


def test_serving_completes_the_training_and_counts_tokens_of_other_gateways(host, asked, tmp_path, monkeypatch):
    host.drive(1, 3)
    host.page(host.decisions)
    monkeypatch.setattr("actors.transport.security.identity.Owner.create", lambda folder: host.run.owner)
    start = ["resume=kept", "resume_timeline=1", "resume_commit=6", "first_timeline=3"]
    run = signed(tmp_path / "keys", lambda members: (), ["serve.only=true", *(f"checkpoint.{one}" for one in start)])
    guest, serving = Machine(tmp_path, run, "guest"), Machine(tmp_path, run)
    run.report = guest.folder
    served(run)
    guest.drive(1, 1)
    serving.drive(1, 1)
    assert serving.folder.name == "run-serve" and len(host.store.files("records")) == 2
    (people,) = asked("shares", host, "contributors")
    tokens = {one["name"]: (one["trained_tokens"], one["served_tokens"]) for one in people}
    assert len(people) == 4 and tokens == {"A": (1800, 100), "B": (600, 0), "C": (1200, 100), "D": (1200, 0)}
    assert asked("verify", host, "behind") == [[[3, 6]]] and asked("verify", serving, "behind") == [[]]


def test_stored_pages_open(tmp_path):
    folder = shutil.copytree(Path(__file__).parents[3] / "releases" / "decision_pages", tmp_path / "copy")
    missed = missed_records.MissedDecisions(folder, Store.open(str(folder)))
    assert missed.fetch(newest=True) == list(range(1, 12))
    missed.close()
