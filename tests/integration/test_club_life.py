"""A club's own commands take it through versions, rests and changes of its members, in virtual time."""

from __future__ import annotations

import shutil
from contextlib import contextmanager

import pytest

from actors.steps.consensus.committed_view import NO_VOTER, CommittedView
from actors.steps.consensus.messages import Accept
from actors.steps.shared.effects import Send
from benchmarks import months
from checkpoint.sealing.admissions import Admissions
from checkpoint.sealing.format.charter import machine_code
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.people.governance import Governance
from tests.worlds.life.audit import check_versions, credit, play
from tests.worlds.life.machine import CLUB
from tests.worlds.life.mishaps import data_of
from tests.worlds.life.player import Player
from tests.worlds.life.story import NO_SNAPSHOTS, ONE_CHECKPOINT, Chapter, Fault, Life, Mishap, Plan, life_of
from tests.worlds.life.world import LifeWorld
from tests.worlds.months.disks import caller
from tests.worlds.months.planted import planted
from tests.worlds.months.world import ModelLost, Stalled

pytestmark = pytest.mark.slow
FOUND = Chapter(Plan.FOUND)
FORMER_FAULTS = {
    "early-copy": Life(0, (FOUND, Chapter(Plan.SERVE, Fault(Mishap.HOST_RESTORED, seconds=5, is_oldest=True)))),
    "restored-copies": Life(
        0, (Chapter(Plan.FOUND, Fault(Mishap.TWO_RESTORED, seconds=5)),), 3, 3, NO_SNAPSHOTS + ONE_CHECKPOINT
    ),
    "last-copy": Life(0, (Chapter(Plan.FOUND, Fault(Mishap.LAST_COPY, seconds=5)),), stages=3, settings=NO_SNAPSHOTS),
}


@contextmanager
def played(life):
    with LifeWorld(life.seed) as world:
        player = Player(world, life)
        play(player)
        yield player


@pytest.mark.parametrize("fault", ["early-copy", "restored-copies", "last-copy"])
def test_a_club_comes_back_from_old_backups_and_damage(fault):
    life = FORMER_FAULTS[fault]
    with played(life) as player:
        assert life.chapters[-1].fault.mishap in player.met


@pytest.mark.parametrize(
    ("fault", "finding"), [("early-copy", Stalled), ("restored-copies", Stalled), ("last-copy", Stalled)]
)
def test_the_world_finds_a_former_fault_of_coming_back(fault, finding):
    with planted(fault), pytest.raises(finding), played(FORMER_FAULTS[fault]):
        pass


def test_the_audit_needs_the_keys_and_the_files_of_the_members_themselves():
    with played(Life(0, (FOUND,))) as player:
        olga, ada, bo = player.world.machines.values()
        version = player.finished[1]
        shutil.rmtree(ada.disk / "tessera" / "trustees")
        check_versions(player)
        files = {path: path.read_bytes() for one in (olga, ada, bo) for path in data_of(one, version.checkpoint, 1)}
        for path, data in files.items():
            path.write_bytes(data[::-1])
        with pytest.raises(ModelLost, match="nobody can open stage 1"):
            check_versions(player)
        for path, data in files.items():
            path.write_bytes(data)
        shutil.rmtree(bo.disk / "tessera" / "trustees")
        with pytest.raises(ModelLost, match="only 1 of its trustees"):
            check_versions(player)


@pytest.mark.parametrize("seed", [4, 20, 930_008, 940_034, 950_288, 9_930_536])
def test_a_drawn_life_holds(seed):
    """In seed 4, a founder of a serving run once took a decision from two members that were still in the run before.

    In seed 20, two members asked for keys while these were dealt to other trustees, and did not ask again. In
    930008, a restored voter got a seat for a generation that she had given up. In 940034, the host's next run had the
    timeline of the members' own. In 950288, a restored host was sent away before anybody could show her the notice.
    In 9930536, a successor's folder is moved while the host is off.
    """
    life = life_of(seed)
    with played(life) as player:
        assert player.met >= {one.plan for one in life.chapters}


def test_a_host_who_has_missed_the_end_of_a_training_joins_the_members_who_serve_it():
    with played(Life(0, (Chapter(Plan.FOUND, Fault(Mishap.POWER_CUT, 2, 0.3, who=0, seconds=90)),))) as player:
        player.until(lambda: len(player.world.runs) == 3, "the host founds the next run")
        player.play_chapter(Chapter(Plan.SERVE))
        founders = [len(spec.founders) for spec, _ in player.world.runs.values()]
        assert founders == [3, 2, 3]  # the training, the members' serving, and that of all


def test_a_host_whose_backup_is_of_an_earlier_run_accuses_nobody():
    restored = Fault(Mishap.HOST_RESTORED, step=1, delay_s=3, seconds=10)
    with played(Life(1, (FOUND, Chapter(Plan.TRAIN_ON, restored)))) as player:
        assert Mishap.HOST_RESTORED in player.met


def test_a_club_goes_through_a_reboot_a_night_and_a_restore_and_trains_on_while_its_host_is_off():
    chapters = (
        Chapter(Plan.FOUND, Fault(Mishap.BLACKOUT, 2, 1.0, seconds=5)),
        Chapter(Plan.REST, days=1),
        Chapter(Plan.SERVE, Fault(Mishap.RESTORED, seconds=5, is_oldest=True)),
        Chapter(Plan.TRAIN_ON, Fault(Mishap.POWER_CUT, 1, 0.3, who=0, seconds=120)),
    )
    with played(Life(0, chapters, founders=4)) as player:
        assert player.met >= {Mishap.BLACKOUT, Plan.REST, Mishap.RESTORED, Mishap.POWER_CUT}
        assert (player.answering, sorted(player.finished)) == (2, [1, 2])


def test_a_life_replays():
    life = Life(3, (Chapter(Plan.FOUND, Fault(Mishap.BLACKOUT, 2, 1.0, seconds=5)), Chapter(Plan.TRAIN_ON)))
    outcomes = []
    for _ in range(2):
        with played(life) as player:
            outcomes.append((player.world.kernel.events, player.finished))
    assert outcomes[0] == outcomes[1]


def test_a_club_trains_on_after_a_year_and_goes_back_to_its_first_version():
    plans = (Plan.FOUND, Plan.REST, Plan.TRAIN_ON, Plan.GO_BACK)
    with played(Life(0, tuple(map(Chapter, plans)))) as player:
        notice = player.world.machines["Bo"].notice
        assert (notice.answering, [one.parent for one in notice.versions if one.is_usable]) == (1, [0, 1])
        assert player.world.rested_s > 365 * 86_400


def test_a_club_outlives_all_its_founders():
    """The audit opens each version with the keys of the last members, and compares their records with all work."""
    replaces = (Plan.ADMIT, Plan.NEW_TRUSTEE, Plan.DEPART)
    plans = (Plan.FOUND, *replaces, Plan.REST, *replaces, Plan.REST, Plan.SUCCEED, *replaces, Plan.TRAIN_ON)
    with played(Life(0, tuple(Chapter(plan, days=183) for plan in plans))) as player:
        world = player.world
        assert list(world.machines) == ["Cy", "Di", "Ed"]
        assert world.rested_s > 365 * 86_400
        assert (player.answering, sorted(player.finished)) == (2, [1, 2])
        assert [len(layers) for layers in world.held.values()] == [1] * 6  # of two
        assert credit(world.machines["Cy"], player.finished[2]).keys() >= {"Olga", "Ada", "Bo", "Cy", "Di"}


@pytest.mark.parametrize("is_training", [True, False])
def test_a_host_gets_nothing_under_a_false_name_until_a_friend_approves(is_training, monkeypatch):
    """Olga's programs admit everybody. Cy is her second machine, and asks for the stage that Olga lacks."""
    admits = Admissions.admits
    monkeypatch.setattr(Admissions, "admits", lambda *given: caller() in ("Olga", "Cy") or admits(*given))

    def first_to_olga(view, slot, ballot):
        """A run that only serves takes no turns, and keys decide who begins."""
        members = sorted(view.members, key=lambda one: one.name != "Olga")
        return members[ballot % len(members)] if members else NO_VOTER

    if not is_training:
        monkeypatch.setattr(CommittedView, "ballot_owner", first_to_olga)
    with LifeWorld(0) as world:
        player = Player(world, Life(0, (FOUND,), settings=("train.steps=500",) * is_training))
        if is_training:
            player.gather()
            player.until(lambda: len(world.held) == 3, "the first step")
        else:
            player.play()
        olga, ada, bo = world.machines.values()
        (stage,) = {0, 1} - world.held["Olga"]
        cy = player.invite(f"mesh.stage={stage}")
        proposers = []
        senders = set()

        def watch(home, effect):
            if isinstance(effect, Send) and isinstance(effect.message, Accept):
                proposers.extend([home.name] * (cy.peer in effect.message.decision.assignments))
            if isinstance(effect, Send) and effect.to == cy.peer and effect.payload:
                senders.add(home.name)

        world.watch = watch
        player.until(lambda: proposers, "Olga leads, and proposes a stage for Cy")
        assert proposers[0] == "Olga"  # later leaders have to repeat her proposal, but refuse it themselves
        with olga.in_use():
            Governance(club_named(CLUB)).in_advance("Cy", machine_code(cy.peer), stage).agree()
        end = world.now + 30
        player.until(lambda: world.now > end, "half a minute has passed")
        assert all(cy.peer not in one.runtime.protocol.context.decision.assignments for one in (ada, bo))
        assert not senders and "Cy" not in world.held
        assert not any(cy.peer in path.read_text() for one in (ada, bo) for path in one.disk.rglob("given-*.json"))
        with bo.in_use():
            Governance(club_named(CLUB)).in_advance("Cy", machine_code(cy.peer), stage).agree()
        player.until(lambda: "Cy" in world.held, "Cy has her stage")
        assert world.held["Cy"] == {stage}
        assert senders or any(cy.peer in path.read_text() for path in bo.disk.rglob("given-*.json"))


def test_the_benchmark_counts_a_life_and_what_has_occurred_in_it(monkeypatch):
    life = Life(0, (Chapter(Plan.FOUND, Fault(Mishap.POWER_CUT, 0, 0.5, who=1, seconds=3)),))
    monkeypatch.setattr(months, "life_of", lambda seed: life)
    met = ("founding", "power cut", "fault while gathering", "fault in founding, step 1")
    assert months.outcome(2).keys() == {"lives", "milliseconds", *(f"life with {one}" for one in met)}
