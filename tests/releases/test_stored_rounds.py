"""The open run of release db24329c lost power after step 36, and comes back with its founders' stored rounds."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

from actors.interface.role import spares_disks
from actors.open_run.shard_hooks import is_holder
from actors.participant.storage.acceptor_file import AcceptorFile
from actors.participant.storage.stable_storage import AWAY
from actors.run_events.resuming import SettingChanged, StepsNotSaved
from actors.shards.shard import Shard
from actors.shards.storage.state_saver import snapshot_folder
from actors.steps.shared.effects import LoadSnapshot
from actors.steps.shared.events import StateRestored
from checkpoint.states.snapshot_folder import SnapshotFolder
from orchestrator.cli.main import main
from orchestrator.ledger.ledger_file import read_ledger
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.report import continues_report
from orchestrator.tickets.site_tickets import site_specs
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.sections import Sections
from tests.releases.clubs import state_home
from tests.releases.conftest import FOLDER
from tests.releases.test_open_run import configured

INVITED = "mesh.invitation_dir=invitation"
LAST_HASHES = {0: "83a998fc5c7c213eb56a07bf52c43500", 1: "2300a7fdaba32a54198c03c1f810c897"}
"""Stage -> the hash of the parameters that the release gets from the rounds up to step 36."""


@pytest.fixture(autouse=True)
def lab(tmp_path, monkeypatch):
    archive = FOLDER / "db24329c" / "open-run.tar.xz"
    subprocess.run(["tar", "--no-same-owner", "-xJf", archive, "-C", tmp_path], check=True)
    monkeypatch.chdir(tmp_path / "lab")
    monkeypatch.setenv("XDG_STATE_HOME", str(state_home(Path.cwd())))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def founders():
    config = configured(INVITED)
    return site_specs(config)


def test_the_page_the_decisions_and_the_store_are_verified(capsys):
    assert main(["verify", "page", "--all", "--json"]) == 0
    assert not json.loads(capsys.readouterr().out)["missing_steps"]
    assert main(["checkpoints", "store", "--verify"]) == 0
    last = read_ledger(Path("outputs/open"))[1][-1].decision
    assert (last.level, last.step) == (14, 36)


def test_each_founder_has_its_vote_and_its_rounds_up_to_the_last_commit():
    specs = founders()
    assert len(specs) == 4
    for spec in specs:
        decision = AcceptorFile(Path(spec.folder) / "vote", "open").read().accepted.decision
        assert (decision.level, decision.step) == (14, 36)
        assert max(snapshot_folder(spec).saved()) == (0, 36)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["solar-stoat", "sunny-ocelot", "lilac-eagle"])
def test_the_stored_rounds_give_the_parameters_that_the_run_had(one_rank, name):
    (spec,) = (spec for spec in founders() if spec.name == name)
    engine = StageEngine(
        EngineSpec(
            **Sections.taken_from(spec), stage=spec.stage, rarely_steps=is_holder(spec), shares_state=spares_disks(spec)
        )
    )
    shard = Shard(spec, 0, engine)

    def restored(commit):
        assert snapshot_folder(spec).files_of(0, commit)[-1].suffix == ".round"
        return shard.execute(LoadSnapshot(0, commit)) or shard.finish(LoadSnapshot(0, commit))

    records = map(json.loads, Path("outputs/open/metrics.jsonl").read_text().splitlines())
    hashes = {record["step"]: record["hashes"][name] for record in records if "hashes" in record}
    assert restored(28) == StateRestored(28, hashes[28])
    assert restored(36) == StateRestored(36, LAST_HASHES[spec.stage.index])


def begins(*settings):
    """Return the checkpoint settings with which the repeated command begins, and what it reports."""
    os.utime("store/runs/open.json", (1, 1))  # so that nobody waits for the claim's lease
    events = []
    return resolve_checkpoint(configured(INVITED, *settings), events.append), events


def test_the_same_command_comes_back_as_it_began_so_that_its_founders_use_their_rounds():
    config, events = begins()
    assert (config.checkpoint.resumed, config.checkpoint.first_timeline, events) == (None, 0, [])
    assert continues_report(config)


@pytest.mark.parametrize("change", ["a lost round", "a lost vote", "another rate", "another site"])
def test_where_the_rounds_cannot_be_used_it_takes_the_checkpoint_and_names_the_lost_steps(change):
    settings = {"another rate": ["optimizer.lr=0.001"], "another site": ["mesh.participants=[sunny-ocelot]"]}
    lost = {"a lost round": "sunny-ocelot/states/*commit-36-*", "a lost vote": "solar-stoat/vote"}
    if change in lost:
        next(Path("invitation").glob(lost[change])).unlink()
    config, events = begins(*settings.get(change, []))
    checkpoint = config.checkpoint
    assert (checkpoint.resume_commit, checkpoint.first_sample, checkpoint.first_timeline) == (24, 144, 1)
    assert StepsNotSaved(25, 36) in events
    assert any(isinstance(event, SettingChanged) for event in events) == (change == "another rate")


def test_a_site_that_has_gone_away_rejoins_with_a_snapshot_that_is_newer_than_its_vote_files_decision(monkeypatch):
    folder = Path("invitation", "sunny-ocelot")
    assert AcceptorFile(folder / "vote", "open").read().decision.step < 36
    monkeypatch.setattr(SnapshotFolder, "saved", lambda self: [(0, 36)])
    (folder / AWAY).touch()
    config, events = begins("mesh.participants=[sunny-ocelot]")
    assert (config.checkpoint.resumed, events) == (None, [])
