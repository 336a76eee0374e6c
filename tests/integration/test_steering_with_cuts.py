"""Spikes, changes of settings, returns and stops in a club whose labs switch between cuts, in virtual time."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pytest

from actors.interface.spec import ParticipantSpec
from actors.participant.storage.state_dir import DECLARED_BOX, KEPT
from checkpoint import mailbox
from checkpoint.catalog import checkpoint_ids
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.requests import KeyRequest, withdraw
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.folder.host_record import hosted_here
from orchestrator.club.job_end import check_newest_is_final
from orchestrator.club.log.run_rules import training_timeline
from orchestrator.club.operate.host_stop import _club_with_cuts, stop_labs
from orchestrator.club.operate.stored_status import stored_status
from orchestrator.club.people.setting_requests import SettingRequests
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.club.switching.stopping import StopWatch, note_first_start
from orchestrator.config.run_config import ConfigError
from orchestrator.run.control.setting_orders import given_values
from orchestrator.run.local.shared_home import Place
from tests.integration.switching.cutting import Cutting
from tests.integration.switching.player import Player
from tests.integration.switching.returns import with_garbage
from tests.integration.switching.story import SAMPLES, SLOW, Story, Strike
from tests.worlds.life.labs.jobs import Job, JobState
from tests.worlds.life.labs.login_node import on_login_node
from tests.worlds.life.labs.steering import SettingChange
from tests.worlds.life.labs.story import NAMES, Blow, Lab, LabsStory
from tests.worlds.life.machine import CLUB
from tests.worlds.life.world import LifeWorld

pytestmark = pytest.mark.slow

FOR_GOOD_S = 10_000.0


@dataclass(frozen=True)
class Steered(Story):
    """A story with further settings."""

    settings: tuple[str, ...] = ()

    @property
    def founding(self) -> LabsStory:
        story = super().founding
        return replace(story, settings=(*story.settings, *self.settings))


class Returning(Player):
    """Its runs may give up steps without a kill, and its jobs may be stopped."""

    is_stopped = False

    def _poll(self, job: Job) -> None:
        if self.is_stopped:
            job.poll()
        else:
            super()._poll(job)

    def _reached(self, step: int, *, is_meant: bool) -> None:
        self._may_lose = True
        super()._reached(step, is_meant=is_meant)


@contextlib.contextmanager
def begun(story: Story, garbage: range | None = None) -> Iterator[Returning]:
    """Yield the player after the founding. The samples of `garbage` make the loss spike."""
    with LifeWorld(story.seed) as world:
        player = Returning(world, story)
        if garbage is not None:
            with_garbage(world, garbage)
        player.begin()
        yield player


def newest_run(player: Player) -> ParticipantSpec:
    return next(reversed(player.world.runs.values()))[0]


def finish(player: Player) -> None:
    player.play_until(player.is_over)
    player.check_end()


def agree_on(player: Player, change: str) -> None:
    """Let a lab type `tessera set`, and as many others consent as are needed."""
    player.change = SettingChange(player.world, player.story.founding)
    player.change.begin(change)
    player.play_until(lambda: player.change.is_agreed)


def test_the_next_cut_keeps_a_skip_that_no_checkpoint_has_the_usual_loss_and_the_limit_of_rollbacks() -> None:
    story = Steered(21, steps=16, settings=("train.max_spike_rollbacks=1",))
    with begun(story, range(14 * SAMPLES, 16 * SAMPLES)) as player:
        player.play_until(lambda: player.lost_steps)
        player.strike(Strike("east", 0, Blow.KILL, away_s=FOR_GOOD_S))
        finish(player)
        start = newest_run(player).checkpoint
        assert (start.first_commit, start.first_sample) == (10, 15 * SAMPLES)
        log = player.world.trace.text()
    for name, labs in (
        ("SpikeSkipped", {"north", "east", "south", "west"}),
        ("SpikeTrained", {"north", "south", "west"}),
    ):
        assert {lab for lab in NAMES for line in log.splitlines() if name in line and lab in line} == labs
    # The second half of the garbage is a spike in the first step of the new cut, which may not skip again.
    assert log.count("LossSpiked") == 1 and "SpikeTrained" in log.rpartition("go on from step 10")[2]


def test_the_same_line_is_one_request_and_a_grant_stays_the_same_across_a_switch() -> None:
    def typed(lab: str) -> tuple[str, int, int]:
        def command() -> tuple[str, int, int]:
            club = exchange_mail(club_named(CLUB), world.system.network)
            requests = SettingRequests(club)
            intention, _ = requests.ask(requests.checked({"optimizer.lr": 0.03}))
            send_mail(club, lambda line: None, world.system.network)
            return intention.code, requests.log.missing(intention), training_timeline(club.notice)

        return on_login_node(world, world.machines[lab], command)

    with begun(Steered(22, steps=50)) as player:
        world = player.world
        player.play_until(lambda: player.step >= 4)
        code, missing, training = typed("south")
        player.strike(Strike("north", 0, away_s=FOR_GOOD_S))
        player.play_until(lambda: len(player.trained) == 2 and player.step >= 7)
        assert newest_run(player).checkpoint.first_timeline > training
        assert (missing, typed("west"), typed("east")) == (2, (code, 1, training), (code, 0, training))


def test_further_steps_count_from_where_they_were_decided_although_the_next_cut_begins_earlier() -> None:
    with begun(Steered(22, steps=50, settings=("checkpoint.interval=100",))) as player:
        player.play_until(lambda: player.step >= 2)
        player.strike(Strike("west", 0, away_s=FOR_GOOD_S))
        player.play_until(lambda: len(player.trained) == 2 and player.step >= 5)
        agree_on(player, "train.steps=+8")
        _, run = next(reversed(player.world.runs.values()))
        player.play_until(lambda: run.last_step != 50)
        player.strike(Strike("east", 0, Blow.KILL, away_s=FOR_GOOD_S))
        player.jobs["west"].submit(0.0)
        finish(player)
        assert player.lost_steps and player.step == run.last_step


def test_a_lengthened_training_goes_on_from_the_checkpoint_at_its_former_end() -> None:
    with begun(Steered(28, steps=20)) as player:
        player.play_until(lambda: all(machine.state for machine in player.world.machines.values()))
        for lab in ("north", "south", "west"):
            typed(player, lab, "train.steps=25")
        player.play_until(lambda: player.step >= 23)
        player.strike(Strike("east", 0, Blow.KILL, away_s=FOR_GOOD_S))
        player.play_until(lambda: newest_run(player).checkpoint.first_commit == 20)
        player.strike(Strike("south", 0, Blow.KILL, away_s=FOR_GOOD_S))
        player.jobs["east"].submit(0.0)  # it waits, with that checkpoint as its newest one
        finish(player)
        assert player.step == 25


def typed(player: Player, lab: str, change: str) -> None:
    """Type `tessera set` on a lab's login node, which agrees to an equal request."""
    world = player.world

    def command() -> None:
        club = exchange_mail(club_named(CLUB), world.system.network)
        requests = SettingRequests(club)
        requests.ask(requests.checked(given_values(change.split(), requests.config)))
        send_mail(club, lambda line: None, world.system.network)

    on_login_node(world, world.machines[lab], command)


def offered_steps(player: Player, lab: str) -> list[int]:
    machine = player.world.machines[lab]
    return on_login_node(player.world, machine, lambda: SettingRequests(club_named(CLUB)).checkpoints())


def test_the_trustees_go_back_to_a_checkpoint_of_an_earlier_cut_and_keep_their_settings() -> None:
    with begun(Steered(23, (Strike("north", 12, away_s=FOR_GOOD_S),), steps=40)) as player:
        player.play_until(lambda: len(player.trained) == 2)
        given_up = newest_run(player).checkpoint.first_commit
        assert offered_steps(player, "east") == [10, given_up]
        for lab in ("east", "south", "west"):
            typed(player, lab, "optimizer.lr=0.02")
        player.play_until(lambda: "SettingsSteered" in player.world.trace.text())
        for lab in ("east", "south", "west"):
            typed(player, lab, "checkpoint.resume_commit=10")
        player.play_until(lambda: len(player.trained) == 3 and player.step > given_up)
        assert newest_run(player).checkpoint.first_commit == 10
        assert newest_run(player).steering.at(10).optimizer.lr == 0.02
        assert given_up not in offered_steps(player, "east")
        finish(player)
        assert [id.commit for id in checkpoint_ids(player.world.machines["east"].store)] == [40, 30, 20]
    assert player.commits[9] == 1 and player.commits[10] == 2


def test_the_labs_do_not_wait_for_a_killed_one_whose_steps_the_trustees_give_up() -> None:
    with begun(Steered(24, steps=26, settings=("layout.lost_lab_wait_s=3600",))) as player:
        player.play_until(lambda: player.step >= 23)
        player.strike(Strike("east", 0, Blow.KILL, away_s=FOR_GOOD_S))
        for lab in ("north", "south", "west"):
            typed(player, lab, "checkpoint.resume_commit=10")
        finish(player)
        assert newest_run(player).checkpoint.first_commit == 10


def test_a_checkpoint_whose_files_are_gone_costs_no_step() -> None:
    with begun(Steered(25, (Strike("north", 12, away_s=FOR_GOOD_S),), steps=30)) as player:
        player.play_until(lambda: len(player.trained) == 2)
        for machine in player.world.machines.values():
            for path in (machine.folder / KEPT).glob("t*-c*10/stage*1/*.distcp"):
                path.unlink()
        for lab in ("east", "south", "west"):
            typed(player, lab, "checkpoint.resume_commit=10")
        finish(player)
        assert "ChosenCheckpointMissing" in player.world.trace.text()
    assert set(player.commits.values()) == {1}


def test_a_checkpoint_is_refused_whose_files_may_be_only_with_labs_that_have_left() -> None:
    labs = tuple(Lab(name, ranks=2, speed=SLOW) for name in NAMES[:5])
    staying = labs[:3]
    story = Steered(31, labs=labs, steps=200, settings=("checkpoint.interval=100", "checkpoint.keep_last=4"))
    with begun(story) as player:
        player.play_until(lambda: player.step >= 2)
        player.leave(labs[4].name)
        player.play_until(lambda: len(player.trained) == 2)
        of_five = newest_run(player).checkpoint.first_commit
        player.leave(labs[3].name)
        player.play_until(lambda: len(player.trained) == 3)
        assert of_five in offered_steps(player, "east")

        cutting = Cutting(player, staying)
        request = cutting.ask("layout.max_model_share=0.85")
        for lab in staying[1:]:
            cutting.consent(lab, request)
        east = player.world.machines["east"]
        player.play_until(lambda: east.state is not None and east.state.later_cuts is not None)
        assert of_five not in offered_steps(player, "east")
        with pytest.raises(ConfigError, match=f"to step {of_five}, since no approved cut has enough of the labs"):
            typed(player, "east", f"checkpoint.resume_commit={of_five}")


def stop_at(player: Player, lab: str) -> None:
    """Type `tessera stop` on a lab's login node."""
    world = player.world

    def command() -> None:
        club = _club_with_cuts(CLUB, hosted_here(CLUB))
        assert club is not None
        stop_labs(club, lambda line: None, world.wall(), world.system.network)

    on_login_node(world, world.machines[lab], command)


def status_at(player: Player, lab: str) -> str:
    status = on_login_node(player.world, player.world.machines[lab], lambda: stored_status(CLUB))
    assert status is not None
    return "\n".join(status.lines())


@pytest.mark.parametrize("away", ["north", "east"])
def test_the_host_stops_all_jobs_with_or_without_its_own_and_new_jobs_go_on(away: str) -> None:
    with begun(Steered(26, (Strike(away, 3, away_s=FOR_GOOD_S),), steps=45)) as player:
        jobs = player.jobs
        player.play_until(lambda: len(player.trained) == 2)
        with pytest.raises(ConfigError, match="Only the host, north, can stop"):
            stop_at(player, "south")
        player.is_stopped = True
        stop_at(player, "north")
        player.play_until(lambda: all(job.state is not JobState.RUNNING for job in jobs.values()))
        step = player.step
        jobs[away].submit(0.0)  # the scheduler starts the requeued job
        player.play_until(lambda: jobs[away].state is JobState.ENDED)
        assert player.step == step < 45 and not player.is_finished
        assert all(job.exit_codes == {lab: 0} for lab, job in jobs.items())
        assert "north has stopped the training" in status_at(player, away)

        for lab in ("east", "south", "west"):
            jobs[lab].submit_again(0.0)
        player.play_until(lambda: player.step > step + 1)
    assert set(player.commits.values()) == {1}


def test_a_stop_means_the_run_under_way_here_before_a_resting_club_of_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    def means_club(lab: str) -> bool:
        return bool(on_login_node(world, world.machines[lab], lambda: _club_with_cuts(CLUB, hosted_here(CLUB))))

    with begun(Steered(26, steps=45)) as player:
        world = player.world
        player.play_until(lambda: all(machine.state for machine in world.machines.values()))
        player.leave("north")
        player.leave("east")
        assert means_club("north") and means_club("east")
        monkeypatch.setattr("orchestrator.club.operate.host_stop.find_run", lambda *_, **__: ("", CLUB))
        assert not means_club("north") and not means_club("east")
        assert means_club("south")  # whose job runs


def test_the_same_commands_continue_a_stopped_training_within_the_same_allocations() -> None:
    with begun(Steered(26, steps=45)) as player:
        jobs = player.jobs.values()
        player.play_until(lambda: player.step >= 2 and all(machine.state for machine in player.world.machines.values()))
        player.is_stopped = True
        stop_at(player, "north")
        player.play_until(lambda: all(job.state is JobState.ENDED for job in jobs))
        step = player.step
        assert "north has stopped the training" in status_at(player, "east")
        for job in jobs:
            job.submit(0.0)  # with the same id
        player.play_until(lambda: player.step > step or any(job.state is JobState.ENDED for job in jobs))
        assert player.step > step


@pytest.mark.parametrize("has_begun_before", [True, False])
def test_a_stop_ends_only_an_earlier_job_of_a_lab_that_has_yet_to_hear_of_the_founding(
    tmp_path: Path, *, has_begun_before: bool
) -> None:
    folder = tmp_path / "east"
    folder.mkdir()
    (folder / DECLARED_BOX).touch()
    with begun(Steered(26, steps=45)) as player:
        world = player.world
        player.play_until(lambda: all(machine.state for machine in world.machines.values()))
        player.is_stopped = True
        stop_at(player, "north")
        note_first_start(folder, Place("node", job="7"), world.wall() + (-60 if has_begun_before else 60))
        player.play_until(lambda: player.jobs["east"].state is JobState.ENDED)
        without_notes = shutil.ignore_patterns("*.lock")
        shutil.copytree(world.machines["east"].folder, folder, ignore=without_notes, dirs_exist_ok=True)
        if has_begun_before:
            note_first_start(folder, Place("node", job="7", requeues="1"), world.wall())
        assert bool(StopWatch(folder).sentence(world.wall())) == has_begun_before


def test_a_lab_that_has_missed_the_end_hears_where_the_final_report_and_checkpoint_are() -> None:
    with begun(Steered(27, (Strike("east", 3, away_s=FOR_GOOD_S),), steps=8)) as player:
        world = player.world
        finish(player)
        export = partial(check_newest_is_final, CLUB, world.system)
        on_login_node(world, world.machines["south"], export)
        where = "The final ones are with north, south and west."
        with pytest.raises(ConfigError, match=f"{where}.*--commit 3"):
            on_login_node(world, world.machines["east"], export)
        assert where in status_at(player, "east") and where not in status_at(player, "south")
        player.jobs["east"].submit(0.0)
        player.play_until(lambda: player.jobs["east"].state is JobState.ENDED)
        assert where in world.trace.text()


def test_a_spike_and_a_return_within_a_later_cut_happen_once_and_a_further_training_skips_anew() -> None:
    story = Steered(29, (Strike("west", 11, away_s=FOR_GOOD_S),), steps=18, settings=("train.max_spike_rollbacks=1",))
    with begun(story, range(14 * SAMPLES, 15 * SAMPLES)) as player:
        player.play_until(lambda: player.lost_steps)
        first = newest_run(player).checkpoint.first_commit
        for lab in ("north", "east", "south"):
            typed(player, lab, f"checkpoint.resume_commit={first}")
        _, run = next(reversed(player.world.runs.values()))
        player.play_until(lambda: len(run.decisions[max(run.decisions)].rollbacks) == 2)
        player.strike(Strike("east", 0, away_s=FOR_GOOD_S))
        player.jobs["west"].submit(0.0)
        finish(player)
        assert newest_run(player).steering.sample_at(18) == (18 + 15 - first) * SAMPLES
        _, run = next(reversed(player.world.runs.values()))
        assert not run.decisions[max(run.decisions)].rollbacks

        player.world.has_reference = False
        for job in player.jobs.values():
            job.submit_again(0.0, continues=True)
        player.play_until(lambda: player.step > 18)
        start = newest_run(player).checkpoint
        assert (start.first_sample, start.skips_before) == ((18 + 15 - first) * SAMPLES, [])


@pytest.mark.parametrize("switches", [False, True], ids=["within a cut", "to an earlier cut"])
def test_going_back_before_a_skip_leaves_the_same_samples_out_again(*, switches: bool) -> None:
    settings = ("train.max_spike_rollbacks=1", "checkpoint.interval=6")
    with begun(Steered(32, steps=24, settings=settings), range(14 * SAMPLES, 15 * SAMPLES)) as player:
        player.play_until(lambda: player.lost_steps and player.step >= 13)
        if switches:
            player.strike(Strike("west", 0, away_s=FOR_GOOD_S))
            player.play_until(lambda: len(player.trained) == 2)
        for lab in ("north", "east", "south"):
            typed(player, lab, "checkpoint.resume_commit=6")
        finish(player)
        spec, run = next(reversed(player.world.runs.values()))
        steering = spec.steering.after(run.decisions[max(run.decisions)].changes)
        log = player.world.trace.text()
    assert player.commits[6] == 2
    assert [steering.sample_at(step) // SAMPLES for step in (6, 11, 12, 23)] == [6, 11, 15, 26]
    assert log.count("LossSpiked") == 1 and "SpikeTrained" not in log


@pytest.mark.parametrize("switches", [False, True], ids=["within a cut", "to an earlier cut"])
def test_the_trustees_skip_data_while_going_back_and_change_the_clipping(*, switches: bool) -> None:
    with begun(Steered(32, steps=22, settings=("checkpoint.interval=6",))) as player:
        player.play_until(lambda: player.step >= 7)
        player.world.has_reference = not switches  # the world's reference knows only the skips that a run decides
        if switches:
            player.strike(Strike("west", 0, away_s=FOR_GOOD_S))
            player.play_until(lambda: len(player.trained) == 2)
        with pytest.raises(ConfigError, match=r"needs checkpoint\.resume_commit"):
            typed(player, "east", "checkpoint.skip_steps=5")
        for change in ("optimizer.max_grad_norm=0.01", "checkpoint.resume_commit=6 checkpoint.skip_steps=5"):
            for lab in ("north", "east", "south"):
                typed(player, lab, change)
        player.play_until(lambda: player.commits[6] == 2)
        if not switches:  # the next cut keeps both
            player.strike(Strike("west", 0, away_s=FOR_GOOD_S))
        finish(player)
        spec, run = next(reversed(player.world.runs.values()))
    assert [spec.steering.sample_at(step) // SAMPLES for step in (12, 21)] == [17, 26]
    record = next(decision.record for decision in run.decisions.values() if decision.record)
    assert record.clip_factor == pytest.approx(0.01 / record.grad_norm, rel=1e-3) and record.clip_factor < 1


def test_the_labs_keep_a_checkpoint_whose_export_awaits_consent_although_the_asker_is_away() -> None:
    story = Steered(33, steps=45, settings=("checkpoint.interval=5", "checkpoint.keep_last=1"))
    with begun(story) as player:
        world = player.world
        player.play_until(lambda: player.step >= 8)
        store = world.machines["east"].store
        wanted = CheckpointId(0, 5)
        asker = PrivateKey("east")
        request = KeyRequest(wanted, load_manifest(store, wanted).digest, str(asker.public), asker.public)
        mailbox.post(store, mailbox.REQUESTS, [("", request.signed(asker.sign).to_bytes())])
        player.play_until(lambda: player.step >= 10)
        player.strike(Strike("east", 0, away_s=FOR_GOOD_S))
        player.play_until(lambda: player.step >= 26)
        others = [world.machines[lab].store for lab in ("north", "south", "west")]
        assert all(one.exists(wanted.manifest) for one in others)
        assert not any(id.commit == 15 for one in others for id in checkpoint_ids(one))
        withdraw(others[0], request, asker)
        finish(player)
        assert not any(one.exists(wanted.manifest) for one in others)
