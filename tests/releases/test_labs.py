"""All that the labs of release 96966a0e have stored opens. `tests/system/test_stored_labs.py` starts their jobs."""

from __future__ import annotations

import dataclasses
import json
import shutil

import pytest

from actors.keeping.choice import Disk, stage_copies
from actors.participant.storage.acceptor_file import AcceptorFile
from actors.participant.storage.kept_folder import KeptFolder
from actors.participant.storage.state_dir import KEPT, state_folder
from actors.shards.storage.state_saver import snapshot_folder
from checkpoint.format.seal import OWNER
from orchestrator.cli.main import main
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.stored_state import is_bound
from orchestrator.club.log.head import stored_head
from orchestrator.trustees.key_folder import KeyFolder
from orchestrator.trustees.stored_runs import StoredRuns
from sharding.local_config import LocalConfig
from tests.releases.conftest import FOLDER
from tests.releases.labs import (
    APPROVED,
    HASHES,
    HOST,
    LABS,
    LOSSES,
    STOPPED_AFTER,
    TRAINING,
    job_spec,
    log_in,
    site_folder,
    unpack_labs,
)
from tests.releases.test_stored import trained_losses
from tests.releases.two_ranks import restored_engine
from tests.sharding.support.ranks import run_ranks


@pytest.fixture
def homes(tmp_path):
    return unpack_labs(TRAINING, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("moment", [APPROVED, TRAINING])
def test_each_labs_job_starts_as_approved_and_asks_for_nothing(moment, tmp_path, monkeypatch):
    degrees = {"east": (2, 1), "north": (1, 1), "south": (1, 2)}
    for stage, home in enumerate(unpack_labs(moment, tmp_path).values()):
        log_in(home, monkeypatch)
        spec = job_spec(home)
        assert (spec.name, spec.stage.index) == (home.name, stage)
        assert (spec.local.data_parallel, spec.local.tensor_parallel) == degrees[home.name]
        assert (spec.train.steps, spec.train.microbatch_size, spec.checkpoint.interval) == (40, 4, 10)
        assert max(snapshot_folder(spec).saved(), default=None) == ((0, STOPPED_AFTER) if moment == TRAINING else None)


def test_a_lab_that_has_bound_itself_to_its_founding_stays_bound(tmp_path):
    folder = site_folder(unpack_labs(APPROVED, tmp_path)[HOST])
    assert not is_bound(folder, ClubFolder.at(folder).notice)
    shutil.copy(FOLDER / "bound.notice", folder)
    assert is_bound(folder, ClubFolder.at(folder).notice)


def test_each_lab_has_the_log_a_vote_and_a_key_of_the_whole_checkpoint(homes, monkeypatch):
    disks = []
    for name, home in homes.items():
        log_in(home, monkeypatch)
        site = site_folder(home)
        state = stored_head(site).state
        assert (state.entry, state.notice.level, state.charter.admission) == (1, 16, "trustees")
        vote = AcceptorFile(site / name / "vote", "labs").read()
        decision = vote.accepted.decision if vote.accepted else vote.decision
        assert (decision.level, decision.step) == (16, STOPPED_AFTER)
        kept = KeptFolder(str(site / KEPT), 0)
        kept.scan({})
        assert not kept.damaged
        disks.append(Disk(name, kept.files))
        (manifest,) = kept.manifests.values()
        assert manifest.id.commit == 10 and StoredRuns(kept.store).doubt(manifest, str) is None
        assert str(KeyFolder.load(OWNER if name == HOST else name).key.public) in manifest.seal.trustees
    assert stage_copies(manifest, disks) == (2, 2, 2)


def test_the_report_the_backup_and_the_open_request_open(homes, monkeypatch, capsys):
    log_in(homes[HOST], monkeypatch)
    assert main(["verify", "outputs/labs", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["steps"] == STOPPED_AFTER

    log_in(homes["south"], monkeypatch)
    assert main(["set", "labs"]) == 0
    assert "train.steps=60" in capsys.readouterr().out

    log_in(homes["east"], monkeypatch)
    site = site_folder(homes["east"])
    before = (stored_head(site).state, KeyFolder.load("east").key.public)
    shutil.rmtree(state_folder())
    assert main(["restore", "labs.backup"]) == 0
    assert (stored_head(site).state, KeyFolder.load("east").key.public) == before


@pytest.mark.slow
@pytest.mark.parametrize("commit", HASHES)
def test_one_rank_continues_the_snapshots_of_two_with_the_releases_losses(homes, monkeypatch, one_rank, commit):
    engines = []
    for home in homes.values():
        log_in(home, monkeypatch)
        spec = job_spec(home)
        engines.append(restored_engine(dataclasses.replace(spec, local=LocalConfig(device="cpu")), commit))
    assert dict(zip(LABS, (engine.parameter_hash() for engine in engines), strict=True)) == HASHES[commit]
    losses = trained_losses(engines, spec, range(commit, commit + 4))
    assert list(losses.values()) == pytest.approx(LOSSES[commit : commit + 4], abs=1e-5)


@pytest.mark.slow
def test_two_ranks_load_their_own_snapshots(homes, tmp_path):
    labs = ("east", "south")
    arguments = [str(tmp_path / "rendezvous"), *(str(homes[name]) for name in labs)]
    first, _ = run_ranks("tests.releases.two_ranks", 2, arguments)
    assert first == {name: HASHES[STOPPED_AFTER][name] for name in labs}
