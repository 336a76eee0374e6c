"""All that the labs of release ef80db7c have stored opens. `tests/system/test_stored_labs.py` starts their jobs."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace

import pytest
from pydantic import TypeAdapter

from actors.participant.storage.acceptor_file import AcceptorFile
from actors.participant.storage.kept_folder import KeptFolder
from actors.participant.storage.state_dir import KEPT, state_folder
from actors.shards.storage.part_saver import load_checkpoint
from checkpoint.format.names import CheckpointId
from checkpoint.format.seal import OWNER
from checkpoint.load import load_manifest
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.stored_state import is_unconfirmed
from orchestrator.club.formats.notice import CutStart
from orchestrator.club.log.head import stored_head
from orchestrator.club.switching.cuts import approved_plan, labs_of, with_own_seats
from orchestrator.club.switching.progress import Progress
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.tickets.site_tickets import site_specs
from orchestrator.trustees.key_folder import KeyFolder
from orchestrator.trustees.stored_runs import StoredRuns
from tests.releases.labs import HOST, LABS, job_config, log_in, site_folder
from tests.releases.switched_labs import HASHES, LOSSES, SEATS, STOPPED_AFTER, SWITCHED_AFTER, unpack_switched_labs
from tests.releases.test_stored import trained_losses
from tests.releases.two_ranks import restored_engine
from tests.sharding.support.engines import build_engine

FIRST = CheckpointId(0, SWITCHED_AFTER)
SECOND = CheckpointId(2, STOPPED_AFTER)
KNOWN = {"east": [FIRST], "north": [FIRST, SECOND], "south": [FIRST, SECOND]}
"""The checkpoints that each lab has."""


@pytest.fixture
def homes(tmp_path):
    return unpack_switched_labs(tmp_path)


def second_cut(homes, monkeypatch):
    """Return the participants that the jobs of north and south would start, in the order of their stages."""
    specs = []
    for lab in ("north", "south"):
        log_in(homes[lab], monkeypatch)
        notice = ClubFolder.at(site_folder(homes[lab])).notice
        config = resolve_config(with_own_seats(job_config(homes[lab]), notice, lab))
        specs += site_specs(config)
    return sorted(specs, key=lambda spec: spec.stage.index)


def check_continuation(engines, spec, commit):
    """The engines of the second cut have the release's parameters of a commit, and get its next losses."""
    assert dict(zip(SEATS, (engine.parameter_hash() for engine in engines), strict=True)) == HASHES[commit]
    losses = trained_losses(engines, spec, range(commit, commit + 4))
    assert list(losses.values()) == pytest.approx(LOSSES[commit : commit + 4], abs=1e-5)


def trustee_key(lab):
    return KeyFolder.load(OWNER if lab == HOST else lab).key


@pytest.mark.parametrize(("lab", "seats"), [("east", LABS), ("north", SEATS), ("south", SEATS)])
def test_a_lab_has_approved_all_cuts_and_knows_the_last_one_that_it_has_seen(homes, monkeypatch, lab, seats):
    log_in(homes[lab], monkeypatch)
    site = site_folder(homes[lab])
    cuts = approved_plan(ClubFolder.at(site)).cuts
    majorities = [["east", "north"], ["east", "north", "south"], ["east", "south"], ["north", "south"]]
    assert sorted(sorted(labs_of(cut)) for cut in cuts) == majorities
    notice = stored_head(site).state.notice
    assert (notice.level, {founder.name for founder in notice.founders}) == (17, set(seats))

    for seat in (seat for seat in seats if seat.startswith(lab)):
        vote = AcceptorFile(site / seat / "vote", "labs").read()
        decision = vote.accepted.decision if vote.accepted else vote.decision
        assert (decision.level, decision.step) == (17, KNOWN[lab][-1].commit)


@pytest.mark.parametrize("lab", LABS)
def test_the_checkpoints_of_both_cuts_are_undamaged_and_proven(homes, monkeypatch, lab):
    log_in(homes[lab], monkeypatch)
    kept = KeptFolder(str(site_folder(homes[lab]) / KEPT), 0)
    kept.scan({})
    assert not kept.damaged
    assert sorted(manifest.id for manifest in kept.manifests.values()) == KNOWN[lab]
    for manifest in kept.manifests.values():
        assert StoredRuns(kept.store).doubt(manifest, str) is None
        assert str(trustee_key(lab).public) in manifest.seal.trustees


@pytest.mark.parametrize("lab", LABS)
def test_a_report_is_verified_over_all_its_cuts(homes, monkeypatch, capsys, lab):
    log_in(homes[lab], monkeypatch)
    assert main(["verify", "outputs/labs" if lab == HOST else f"outputs/joined/{lab}/labs", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["steps"] == KNOWN[lab][-1].commit


@pytest.mark.parametrize("lab", LABS)
def test_the_shares_of_a_report_count_all_its_cuts(homes, monkeypatch, capsys, lab):
    log_in(homes[lab], monkeypatch)
    assert main(["shares", "outputs/labs" if lab == HOST else f"outputs/joined/{lab}/labs", "--json"]) == 0
    statement = json.loads(capsys.readouterr().out)
    assert statement["missing"] == [] and len(statement["runs"]) == len(KNOWN[lab])
    assert {one["name"] for one in statement["contributors"]} >= set(LABS)


def test_the_open_request_and_the_backup_with_both_seats_open(homes, monkeypatch, capsys):
    log_in(homes["south"], monkeypatch)
    assert main(["set", "labs"]) == 0
    assert "train.steps=300" in capsys.readouterr().out

    site = site_folder(homes["south"])

    def stored():
        seats = [(site / seat / "identity.key").read_bytes() for seat in ("south", "south-2")]
        return stored_head(site).state, trustee_key("south").public, seats

    before = stored()
    shutil.rmtree(state_folder())
    assert main(["restore", "labs.backup"]) == 0
    assert stored() == before


@pytest.mark.slow
def test_the_snapshots_of_the_second_cut_continue_with_the_releases_losses(homes, monkeypatch, one_rank):
    specs = second_cut(homes, monkeypatch)
    assert tuple(spec.name for spec in specs) == SEATS
    engines = [restored_engine(spec, STOPPED_AFTER, timeline=SECOND.timeline) for spec in specs]
    check_continuation(engines, specs[0], STOPPED_AFTER)


@pytest.mark.slow
@pytest.mark.parametrize("checkpoint", [FIRST, SECOND], ids=["first cut", "second cut"])
def test_two_trustees_open_a_checkpoint_that_continues_with_the_releases_losses(
    homes, monkeypatch, tmp_path, one_rank, checkpoint
):
    specs = second_cut(homes, monkeypatch)
    url = str(tmp_path / "store")
    trustees = []
    for lab in ("east", "south"):
        log_in(homes[lab], monkeypatch)
        trustees.append(trustee_key(lab))
    for home in homes.values():
        shutil.copytree(site_folder(home) / KEPT, url, dirs_exist_ok=True)
    store = Store.open(url)
    sealed = load_keys(store, load_manifest(store, checkpoint))
    keys = sealed.combine({sealed.number_of(key.public): sealed.shares_of(key) for key in trustees})

    engines = [build_engine(spec.optimizer, model=spec.model, stage=spec.stage, seed=1) for spec in specs]
    for number, engine in enumerate(engines):
        place = (url, checkpoint.timeline, checkpoint.commit)
        load_checkpoint(engine, place, number, len(engines), reads=True, keys=keys)
    check_continuation(engines, specs[0], checkpoint.commit)


def test_a_switch_needs_no_new_approval_unless_a_setting_differs_that_no_switch_changes(homes, monkeypatch):
    log_in(homes["south"], monkeypatch)
    site = site_folder(homes["south"])
    notice = stored_head(site).state.notice
    assert not is_unconfirmed(site, notice)
    for key in ("layout.lost_lab_wait_s", "checkpoint.interval"):
        assert is_unconfirmed(site, replace(notice, settings=notice.settings | {key: 7777}))


@pytest.mark.parametrize("knows_by", ["note", "decision"])
def test_a_lab_whose_disk_is_purged_in_the_first_cut_does_not_offer_the_initial_weights(homes, monkeypatch, knows_by):
    log_in(homes["east"], monkeypatch)
    site = site_folder(homes["east"])
    notice = stored_head(site).state.notice
    own = Progress(site).presence(notice, 0.0, is_running=False)
    assert own.checkpoint.commit == SWITCHED_AFTER
    if knows_by == "note":
        Progress(site).note_checkpoint(own)
    else:  # the release's checkpoint has followed the last decision, and any further one would have named it
        vote = AcceptorFile(site / "east" / "vote", "labs").read()
        named = replace(vote.decision, newest_checkpoint=(0, SWITCHED_AFTER))
        monkeypatch.setattr(Progress, "_newest_vote", lambda *given: named)
    shutil.rmtree(site / KEPT)
    assert Progress(site).presence(notice, 0.0, is_running=False).checkpoint is None


def test_a_switch_gives_the_bytes_that_the_release_has_voted_for(homes):
    run = stored_head(site_folder(homes["south"])).state.run.encode()
    assert TypeAdapter(CutStart).validate_python(json.loads(run)["cut"]).added_to(run) == run
