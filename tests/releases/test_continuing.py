"""What releases have stored in the middle of a run continues in place, with today's protocol, and loses no step.

All members come back at once, as after an upgrade. `tests/system/test_stored_labs.py` does the same with processes.
"""

from __future__ import annotations

import subprocess

import pytest

from actors.migrations import vote_files
from actors.migrations.levels import LAST_LEVEL
from actors.participant.storage.vote_stamp import VoteStamp
from checkpoint.format.seal import OWNER
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.storage.store import Store
from orchestrator.club.log.head import current_notice
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.tickets.site_tickets import site_specs
from orchestrator.trustees.key_folder import KeyFolder
from orchestrator.trustees.rules import Policy
from orchestrator.trustees.service import Trustee
from orchestrator.trustees.stored_runs import StoredRuns
from tests.orchestrator.club.homes import Homes
from tests.releases import clubs, labs, switched_labs
from tests.releases.conftest import FOLDER
from tests.releases.stored_world import StoredWorld
from tests.releases.test_stored_rounds import founders
from tests.releases.test_switched_labs import second_cut
from tests.worlds.runtime.generating_shards import inference_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]


@pytest.fixture(autouse=True)
def in_place(monkeypatch):
    """Unpacked votes would count as restored from a backup."""
    monkeypatch.setattr(VoteStamp, "is_in_place", lambda self, digest: True)
    monkeypatch.setattr(vote_files, "looks_in_place", lambda vote: True)


def specs_of(config):
    config = resolve_config(config)
    return site_specs(config)


def club_specs(homes):
    """Return the participants that the members' repeated commands start."""
    specs = specs_of(homes.start_host())
    for name in clubs.GUESTS:
        guest = homes.guest(name)
        site = clubs.site_folder(homes.folders[name])
        specs += specs_of(guest.config(current_notice(site, (site / name / "ca.pem").read_bytes())))
    return specs


def trained_on(specs, stopped_after, steps=3, undecided_level=0):
    """Continue a run, and return the decisions that commit the next steps.

    With an `undecided_level`, the last stored step was only accepted, in a proposal of that level.
    """
    with StoredWorld(specs) as world:
        world.until(lambda: world.newest is not None and world.newest.step >= stopped_after + steps, 600)
        assert not world.errors
        assert "ProposalRefused" not in world.event_names()
        assert "ProposalAdopted" in world.event_names() or not undecided_level
    stored = world.decisions[min(world.decisions)]
    if undecided_level:
        adopted = world.decisions[stored.slot + 1]
        assert (adopted.step, adopted.level) == (stopped_after, undecided_level)
    assert world.newest.rollbacks == stored.rollbacks
    commits = [decision for decision in world.decisions.values() if decision.record and decision.step > stopped_after]
    assert commits[0].record.step == stopped_after
    assert {decision.level for decision in commits} == {LAST_LEVEL}
    return commits


def test_a_club_of_level_11_trains_on_from_snapshots_that_are_newer_than_its_checkpoint(tmp_path, monkeypatch):
    trained_on(club_specs(Homes(clubs.unpack_club("training", tmp_path), monkeypatch)), 16)


def test_labs_of_level_16_train_on_from_such_snapshots_with_the_losses_of_their_release(tmp_path, monkeypatch):
    specs = []
    for home in labs.unpack_labs(labs.TRAINING, tmp_path).values():
        labs.log_in(home, monkeypatch)
        specs.append(labs.job_spec(home))
    losses = [commit.record.loss for commit in trained_on(specs, labs.STOPPED_AFTER, undecided_level=16)]
    assert losses == pytest.approx(labs.LOSSES[labs.STOPPED_AFTER :][: len(losses)], abs=1e-5)


def test_labs_of_level_17_train_on_with_the_cut_to_which_they_have_switched(tmp_path, monkeypatch):
    specs = second_cut(switched_labs.unpack_switched_labs(tmp_path), monkeypatch)
    losses = [commit.record.loss for commit in trained_on(specs, switched_labs.STOPPED_AFTER)]
    assert losses == pytest.approx(switched_labs.LOSSES[switched_labs.STOPPED_AFTER :][: len(losses)], abs=1e-5)


def test_an_open_run_of_level_14_decides_the_round_that_was_only_accepted_and_flows_on(tmp_path, monkeypatch):
    archive = FOLDER / "db24329c" / "open-run.tar.xz"
    subprocess.run(["tar", "--no-same-owner", "-xJf", archive, "-C", tmp_path], check=True)
    labs.log_in(tmp_path / "lab", monkeypatch)
    commits = trained_on(founders(), 36, undecided_level=14)
    assert all(commit.record.flows for commit in commits)


@pytest.mark.parametrize("moment", ["finished", clubs.TWO_VERSIONS, clubs.WITH_LOG, clubs.LEVEL_15])
def test_a_club_that_has_finished_training_loads_its_version_again(moment, tmp_path, monkeypatch):
    homes = Homes(clubs.unpack_club(moment, tmp_path), monkeypatch)
    specs = club_specs(homes)
    policy = Policy(frozenset({PublicKey.parse(specs[0].checkpoint.owner)}), allows_changes=True)
    trustees = []
    for spec in specs:
        homes.at(spec.name)
        key = KeyFolder.load(OWNER if spec.name == clubs.HOST else spec.name)
        trustees.append(Trustee(key, StoredRuns(Store.open(spec.checkpoint.resume)), policy, print))

    def has_weights(home):
        situation = inference_of(home.runtime).serving.protocol.context.situation if home.runtime else None
        return situation is not None and situation.stage >= 0 and situation.held == situation.newest >= 0

    with StoredWorld(specs) as world:

        def all_have_their_weights():
            for trustee in trustees:
                trustee.answer_all()
            return all(map(has_weights, world.homes.values()))

        world.until(all_have_their_weights, 60)
        assert not world.errors
