"""A club's rules hold in the orders that real people produce. Its own commands run in virtual time."""

from __future__ import annotations

import contextlib
import json
import shutil
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest

from actors.steps.consensus.committee import founding_text
from benchmarks import years
from checkpoint import mailbox
from checkpoint.format.holdings import Holding
from checkpoint.format.seal import key_name
from checkpoint.load import load_manifest
from checkpoint.sealing.format.charter import Charter, machine_code
from checkpoint.storage.holding_marks import marks_of, write_marks
from orchestrator.club.folder.club_folder import REBUILT, club_named
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.version_results import checkpoint_of
from orchestrator.club.log import ordering
from orchestrator.club.log.changes import Admit
from orchestrator.club.log.ordering import next_entry
from orchestrator.club.people import routine
from orchestrator.club.people.governance import RESTORED, Governance
from orchestrator.club.people.leaving import leave_for_good
from orchestrator.config.run_config import ConfigError
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.trustees.stored_runs import GENESIS
from tests.integration.club_world import (
    admit,
    approve,
    club,
    has_said,
    off,
    on,
    opened_by,
    propose,
    rules,
    sees,
    train,
    typed,
)
from tests.worlds.life.audit import check_versions, credit, play
from tests.worlds.life.careless import CarelessPlayer, careless_life
from tests.worlds.life.mishaps import data_of
from tests.worlds.life.player import Player
from tests.worlds.life.program import sleep
from tests.worlds.life.story import Chapter, Life, Plan
from tests.worlds.life.world import LifeWorld
from tests.worlds.months.disks import caller

pytestmark = pytest.mark.slow


def test_a_late_approval_displaces_nothing_and_no_change_of_trustees_interrupts_the_chat():
    with club(Plan.ADMIT, Plan.ADMIT) as player:
        olga, ada, bo, cy, di = player.world.machines.values()
        serving = olga.runtime
        late, early = (propose(one, Governance.with_own_trustee) for one in (cy, di))
        for code in (late, early):
            approve(player, code, ada)
        player.until(lambda: sees(bo, late), "Bo hears of it")
        off(player, bo)
        rules(bo, lambda one: next(question for question in one.questions() if question.code == late).agree())
        approve(player, early, olga)
        player.until(lambda: "Di" in opened_by(olga)[1], "Di opens it")
        approve(player, propose(ada, lambda one: one.without("Ada")), olga, di)
        player.until(lambda: "Ada" not in opened_by(olga)[1], "Ada's key counts no more")
        off(player, ada)
        shutil.rmtree(player.world.machines.pop("Ada").disk)
        assert olga.runtime is serving

        on(player, bo)
        player.until(lambda: bo.state == olga.state and opened_by(bo) == opened_by(olga), "Bo has caught up")
        player.wait(20)
        assert opened_by(olga) == (2, {"owner", "Bo", "Di"})  # Ada's approval of Cy has gone with her key
        shutil.rmtree(bo.disk / "tessera" / "trustees")
        check_versions(player)


def test_two_approvals_for_different_stages_give_a_newcomer_one_stage_and_its_keys():
    with club() as player:
        olga, ada, bo = player.world.machines.values()
        cy = player.invite("mesh.stage=0")
        off(player, ada)
        player.until(lambda: cy.peer and sees(bo, machine_code(cy.peer)), "Bo hears of Cy")
        rules(ada, lambda one: one.in_advance("Cy", machine_code(cy.peer), 1).agree())
        approve(player, machine_code(cy.peer), bo)
        player.until(lambda: "Cy" in player.world.held, "Cy has her stage")
        on(player, ada)
        player.until(lambda: has_said(player, ada, "Cy would have had 100% of the model"), "Ada is told")

        approve(player, propose(cy, Governance.with_own_trustee), ada, bo)
        player.until(lambda: "Cy" in opened_by(olga)[1], "Cy is a trustee")
        assert player.world.keys["Cy"] == {0, 1}  # of four, with the embedding and the head


def test_a_newcomer_who_has_yet_to_take_her_seat_is_not_planned_for_the_other_stage():
    with club() as player:
        olga, ada, bo = player.world.machines.values()
        cy = player.invite("mesh.stage=0")
        player.until(lambda: cy.peer and sees(bo, machine_code(cy.peer)), "Bo hears of Cy")
        off(player, cy, ada)
        approve(player, machine_code(cy.peer), bo)
        player.until(lambda: olga.state.charter.seat(cy.peer), "Cy has a seat")
        player.world.type(olga, player._hosts(version=2, continues=True))
        player.until(lambda: has_said(player, bo, "Still to come: Ada and Cy."), "the host gathers")
        on(player, cy)
        player.until(lambda: has_said(player, bo, "for stage 1. Still to come: Ada."), "only Ada can have her stage")


def test_a_newcomer_hears_that_the_trustees_have_refused_her():
    with club() as player:
        _, ada, bo = player.world.machines.values()
        cy = player.invite("mesh.stage=0")
        player.until(lambda: cy.peer and all(sees(one, machine_code(cy.peer)) for one in (ada, bo)), "they hear of Cy")
        for one in (ada, bo):
            typed(player, one, "refuse", code=machine_code(cy.peer))
        player.until(lambda: has_said(player, cy, "has failed. The trustees have refused it."), "Cy is told")


def test_a_removed_newcomer_is_put_out_of_the_run_also_if_her_program_ignores_that(monkeypatch):
    has_removed = Charter.has_removed
    monkeypatch.setattr(Charter, "has_removed", lambda *given: caller() != "Cy" and has_removed(*given))
    with club(Plan.ADMIT) as player:
        player.world.rules.disobedient.add("Cy")
        olga, ada, bo, cy = player.world.machines.values()
        off(player, olga)
        approve(player, propose(ada, lambda one: one.without("Cy")), bo)
        player.until(lambda: "Cy" in player.world.rules.removed, "Cy is removed")
        on(player, olga)

        def is_out():
            decisions = [
                one.runtime and one.runtime.protocol and one.runtime.protocol.context.decision
                for one in (olga, ada, bo)
            ]
            return all(one and one.view.member(cy.peer) is None for one in decisions)

        player.until(is_out, "the run goes on without Cy")
        train(player, 2, ada)
        player.until(lambda: all(one.runtime for one in (olga, ada, bo)) and is_out(), "so does the next run")
        assert player.world.held_in["Cy"] < ada.notice.versions[1].first_timeline


def test_a_newcomer_leaves_with_one_request_and_a_request_can_be_refused_or_withdrawn():
    with club(Plan.ADMIT) as player:
        world = player.world
        olga, ada, bo, cy = world.machines.values()
        code = propose(cy, Governance.with_own_trustee)
        player.until(lambda: sees(olga, code) and sees(bo, code), "they hear of it")
        for one in (olga, bo):
            typed(player, one, "refuse", code=code)
        player.until(lambda: has_said(player, cy, "The trustees have refused it") and not sees(ada, code), "it ends")

        code = propose(ada, lambda one: one.with_rule("host"))
        player.until(lambda: sees(bo, code), "Bo hears of it")
        (late,) = rules(bo, Governance.questions)
        typed(player, ada, "withdraw", code="")
        player.until(lambda: not sees(bo, code) and not rules(bo).log.requests(), "it is withdrawn")
        late.agree()

        before = ada.state.charter
        world.type_beside(cy, partial(leave_for_good, "club", partial(world.tell, cy), sleep, world.system.clock))
        player.until(lambda: player._approve_amendments() or has_said(player, cy, "needs this machine no more"), "left")
        after = ada.state.charter
        assert (after.number, after.admission, after.seat(cy.peer)) == (before.number + 1, "trustees", None)


def test_a_host_who_was_off_trains_on_without_the_member_whom_the_trustees_have_removed():
    with club(founders=5) as player:
        olga, ada, bo, cy, di = player.world.machines.values()
        off(player, olga)
        approve(player, propose(ada, lambda one: one.without("Di")), bo, cy)
        player.until(lambda: "Di" in player.world.rules.removed, "Di is removed")
        olga.command = player._hosts(version=2, continues=True)
        on(player, olga)
        player.until(lambda: ada.notice.answering == 2, "version 2 answers")
        seal = load_manifest(ada.store, checkpoint_of(ada.notice.versions[1])).seal
        assert {key_name(one) for one in seal.trustees} == {"owner", "Ada", "Bo", "Cy"} and di.runtime is None


def test_a_club_without_room_goes_on_answering_and_trains_once_it_has_forgotten_a_version(monkeypatch):
    quota = "limits.disk_gb=0.00056"  # most of it is for records: the 13 starts store 5 kB of settings each
    joins = LifeWorld.joins
    monkeypatch.setattr(LifeWorld, "joins", lambda world, *given: joins(world, *given[:2], [quota]))
    with club(settings=(quota,)) as player:
        olga, ada, bo = player.world.machines.values()
        for number in range(2, 9):
            player.world.type(olga, player._hosts(version=number, continues=True))
            player.until(lambda n=number: ada.notice.answering == n or has_said(player, olga, "is not trained"), "ends")
            if ada.notice.answering < number:
                break
        assert 2 < number < 8
        player.answering = number - 1
        player.until(player._serves, "the last version answers")

        with pytest.raises(ConfigError, match="answers"):
            typed(player, ada, "forget", number=number - 1)
        for old in range(1, number - 1):
            approve(player, propose(ada, lambda one, old=old: one.without_version(old)), bo)
        first = olga.notice.versions[0].checkpoint
        player.until(lambda: not any(data_of(one, first) for one in (olga, ada, bo)), "version 1 is deleted")
        player.until(
            lambda: player._answered.clear() or (olga.runtime and not olga.state.notice.settings.get("serve.versions")),
            "serves",
        )
        player.until(player._serves, "the last version answers")
        player.world.run(
            30
        )  # the requests for its keys take as much room as this tiny version, until they are answered
        train(player, number, olga, ada, bo)


def test_requests_travel_while_the_host_gathers_and_a_newcomer_deals_the_keys_of_a_removed_member():
    with club(stages=3) as player:
        olga, ada, bo = player.world.machines.values()
        stage = bo.runtime.spec.stage.index
        off(player, bo)
        ada.has_open_port = False
        approve(player, propose(ada, lambda one: one.without("Bo")), olga)
        player.until(lambda: "Bo" in player.world.rules.removed, "Bo is removed")
        player.world.type(olga, player._hosts(version=2, continues=True))
        player.until(lambda: olga.lobby and not ada.runtime, "the host waits for the stage")
        code = propose(ada, lambda one: one.with_rule("host"))
        player.until(lambda: sees(olga, code), "Ada's next request reaches Olga")

        admit(player, stage)
        player.until(lambda: opened_by(olga) == (2, {"owner", "Ada"}), "Bo's key counts no more")


def test_a_host_who_is_a_guest_in_another_club_of_the_same_name_hosts_her_own(tmp_path):
    with club(seed=1) as friends:
        off(friends, *friends.world.machines.values())
        shutil.copytree(friends.world.machines["Bo"].disk, tmp_path / "Bo", copy_function=shutil.copy)
    with club() as player:
        olga, _, _ = player.world.machines.values()
        off(player, olga)
        for part in ("joined/club/Bo", "trustees/Bo"):
            shutil.copytree(tmp_path / "Bo/tessera" / part, olga.disk / "tessera" / part, copy_function=shutil.copy)
        on(player, olga)
        train(player, 2, olga)
        with olga.in_use():
            with pytest.raises(ConfigError, match="club/Bo or club/Olga"):
                club_named("club")
            assert [len(club_named(f"club/{name}").notice.versions) for name in ("Bo", "Olga")] == [1, 2]


def test_a_run_whose_founder_has_gone_just_after_applying_begins_without_her():
    with club(founders=4) as player:
        world = player.world
        olga, *guests = world.machines.values()
        gone = next(one for one in guests if one.runtime.spec.stage.index == olga.runtime.spec.stage.index)
        world.type(olga, player._hosts(version=2, continues=True))
        player.until(lambda: olga.notice.in_training, "the log has the run", 0.1)
        off(player, gone)
        assert gone.name in {one.name for one in olga.notice.founders}
        player.until(lambda: olga.notice.answering == 2, "version 2 answers")
        assert [one.number for one in olga.notice.versions] == [1, 2]


def test_a_restored_trustee_votes_once_she_has_heard_from_all_or_has_given_one_up():
    with club() as player:
        olga, ada, bo = player.world.machines.values()
        off(player, bo)
        player.mishaps.restore(ada, ada.backups[-1], 2)
        player.until(lambda: ada.runtime, "Ada is back")
        entry = olga.state.entry
        approve(player, propose(olga, lambda one: one.with_rule("host")), ada)
        player.wait(30)
        assert olga.state.entry == entry
        approve(player, RESTORED, ada)
        player.until(lambda: olga.state.charter.admission == "host", "the two agree")


@pytest.mark.parametrize("seed", [5])
def test_a_careless_life_holds(seed):
    with LifeWorld(seed) as world:
        player = CarelessPlayer(world, careless_life(seed))
        play(player)
        assert player.met >= {"answers", "newcomer", "next version", "power cut", "completed export"}


def test_a_host_with_a_backup_from_before_the_founding_founds_no_second_club_with_a_newcomer():
    with club() as player:
        olga, ada, bo = player.members
        off(player, ada, bo)
        player.mishaps.restore(olga, olga.backups[0], 2)
        assert not list(player.world.page_cache.lose(olga.disk, player.world.kernel.rng)), "a power cut undoes nothing"
        player.wait(10)
        cy = player.invite()
        player.wait(30)
        assert (olga.state, cy.state, cy.runtime) == (None, None, None)
        ada.off_until = bo.off_until = player.world.now
        player.until(lambda: olga.state == ada.state, "Olga has caught up")


@contextlib.contextmanager
def club_whose_host_admits():
    """Earlier releases have founded such clubs. It keeps its rule under today's."""
    with contextlib.ExitStack() as stack:
        with patch("orchestrator.club.host_config.FIRST_RULE", "host"):
            player = stack.enter_context(club())
        yield player


def test_no_config_lets_the_host_of_a_new_club_admit_alone(capsys):
    with club(settings=("checkpoint.admission=host",)) as player:
        assert "Remove checkpoint.admission" in capsys.readouterr().err
        assert player.host.state.charter.admission == "trustees"
        cy = player.invite()
        player.wait(120)
        assert "Cy" not in player.world.held
        approve(player, machine_code(cy.peer), player.members[1])
        player.until(lambda: "Cy" in player.world.held, "Cy has a stage")


def test_a_newcomer_whom_the_host_alone_admits_to_a_serving_run_gets_a_seat():
    with club_whose_host_admits() as player:
        cy = player.invite()
        player.until(lambda: player.host.state.charter.seat(cy.peer), "Cy has a seat")


def change_rule(player, rule, asker, *others):
    approve(player, propose(asker, lambda one: one.with_rule(rule)), *others)
    player.until(lambda: asker.state.charter.admission == rule, "the rule has changed")


def runs_under(rule, *machines):
    return all(one.runtime and one.runtime.spec.checkpoint.admission == rule for one in machines)


def test_layers_that_a_run_has_given_out_while_the_host_was_off_count_when_the_trustees_admit_again():
    with club_whose_host_admits() as player:
        olga, ada, bo = player.members
        cy = player.invite()
        player.until(lambda: cy.runtime, "Cy is in the run")
        player.wait(5)
        off(player, olga)
        player.until(lambda: "Cy" in player.world.held, "Cy has a stage")
        (stage,) = player.world.held["Cy"]
        change_rule(player, "trustees", ada, bo)
        other = rules(ada, lambda one: one.in_advance("Cy", machine_code(cy.peer), 1 - stage))
        with ada.in_use(), pytest.raises(ValueError, match="would have had 100%"):
            other.agree()

        on(player, olga)
        approve(player, machine_code(cy.peer), ada)
        player.until(lambda: olga.state.charter.seat(cy.peer), "Cy has a seat")
        train(player, 2, olga)
        assert player.world.held["Cy"] == {stage} == {cy.runtime.spec.stage.index}


def without_admissions(state, requests, *others):
    return next_entry(state, [one for one in requests if not isinstance(one.intention.changes[0], Admit)], *others)


def test_an_approval_from_before_the_host_admitted_alone_gives_no_second_stage():
    with club() as player:
        olga, ada, bo = player.members
        crowded = sorted(one.runtime.spec.stage.index for one in player.members)[1]
        cy = player.invite(f"mesh.stage={crowded}")
        player.until(lambda: cy.peer and sees(bo, machine_code(cy.peer)), "Cy has applied")
        off(player, cy)
        with patch.object(ordering, "next_entry", without_admissions):  # the approval reaches the log late
            approve(player, machine_code(cy.peer), bo)
            change_rule(player, "host", ada, bo)
            player.until(lambda: runs_under("host", olga, ada, bo), "a run begins that knows of no seat")
        on(player, cy)
        with patch.object(routine, "_enter_holders"):  # as if the host were off, she does not enter the run's choice
            player.until(lambda: "Cy" in player.world.held, "the run has given Cy a stage")
            change_rule(player, "trustees", ada, bo)
            player.wait(30)
        assert player.world.held["Cy"] == {1 - crowded}
        assert ada.state.charter.seat(cy.peer) is None


def test_a_founder_who_is_removed_before_the_first_decision_does_not_stall_the_club():
    with club(Plan.ADMIT) as player:
        olga, ada, bo, cy = player.members
        serving = olga.notice.number
        player.world.type(olga, player._hosts(version=2, continues=True))
        player.until(lambda: olga.notice.number > serving and olga.notice.founders, "the founders are named", 0.01)
        off(player, cy)
        assert cy.peer in {founder.peer_id for founder in olga.notice.founders}
        approve(player, propose(ada, lambda one: one.without("Cy")), bo)
        player.until(lambda: olga.state.charter.has_removed(cy.peer, "Cy"), "the host knows that Cy is removed")
        on(player, cy)  # her command goes on calling, so she is not silent
        player.until(lambda: has_said(player, olga, "Cy has gone before the run could begin"), "the host gives up")
        player.until(lambda: all(one.notice.answering == 2 for one in (olga, ada, bo)), "version 2 answers")


def test_a_run_whose_host_admits_alone_keeps_to_a_seat_that_was_never_taken():
    with club() as player:
        olga, ada, bo = player.members
        crowded = sorted(one.runtime.spec.stage.index for one in player.members)[1]
        cy = player.invite(f"mesh.stage={crowded}")
        player.until(lambda: cy.peer and sees(ada, machine_code(cy.peer)), "Cy has applied")
        off(player, cy)
        approve(player, machine_code(cy.peer), ada)
        player.until(lambda: olga.state.charter.seat(cy.peer), "Cy has a seat")
        change_rule(player, "host", ada, bo)
        player.until(lambda: runs_under("host", olga, ada, bo), "the next run begins")
        on(player, cy)
        player.until(lambda: "Cy" in player.world.held, "Cy has a stage")
        assert player.world.held["Cy"] == {crowded}


def test_nobody_founds_a_run_with_her_seat_if_an_earlier_run_has_given_her_the_other_layers():
    with club() as player:
        olga, ada, bo = player.members
        cy = player.invite("mesh.stage=0")
        player.until(lambda: cy.peer and sees(ada, machine_code(cy.peer)), "Cy has applied")
        off(player, cy)
        approve(player, machine_code(cy.peer), ada)
        player.until(lambda: olga.state.charter.seat(cy.peer), "Cy has a seat")
        person = olga.state.charter.seat(cy.peer).person
        write_marks(olga.store, marks_of([Holding.of("laptop", person, olga.state.model.layer_shares.layers([1]))]))

        off(player, ada, bo)
        player.world.type(olga, player._hosts(version=2, continues=True))
        on(player, cy)
        player.until(lambda: cy.runtime, "Cy is back in the old run")
        player.until(lambda: not cy.runtime, "Cy waits for the next one")
        player.wait(5)
        on(player, ada, bo)
        player.until(lambda: olga.notice.answering == 2, "version 2 answers")
        assert "Cy" not in player.world.held and cy.peer not in {one.peer_id for one in olga.notice.founders}


def test_a_proposed_run_with_other_founders_that_has_never_begun_costs_nobody_her_credit():
    with club() as player:
        olga = player.host
        version = player.finished[1]
        paid = credit(olga, version)
        with olga.in_use():
            owner = Training.find("club").owner()
        for path in mailbox.listed(olga.store, mailbox.run_folder("club"), GENESIS):
            stored = json.loads(mailbox.read(olga.store, path))
            genesis = Genesis.from_dict(stored["genesis"])
            fewer = genesis.members[:2]
            rival = replace(genesis, members=fewer, signature=owner.sign(founding_text("club", fewer)).hex())
            for name in (f"{GENESIS}000000", f"{GENESIS}z"):  # the first and the last in a listing
                data = json.dumps(stored | {"genesis": rival.to_dict()}).encode()
                olga.store.create(path.replace(GENESIS, name), data)
        shutil.rmtree(olga.folder / REBUILT)
        assert credit(olga, version) == paid and paid.total() == 2 * 6 * 2 * 16


def test_a_newcomer_who_is_not_admitted_cannot_become_a_trustee():
    with club() as player:
        cy = player.invite()
        player.until(lambda: cy.state is not None, "Cy knows the club")
        with pytest.raises(ConfigError, match="once her machine has been admitted"):
            propose(cy, Governance.with_own_trustee)


def test_the_mail_of_a_start_goes_with_its_run():
    with club() as player:
        counts = []
        for _ in range(3):
            player.play_chapter(Chapter(Plan.REST, days=1))
            player.wait(20)
            counts.append(
                sum(len(player.host.store.files(one)) for one in player.host.store.folders() if "trust" in one)
            )
        assert counts[2] <= counts[0]


def test_weekly_versions_add_only_their_own_lines_to_the_state():
    figures = years.figures(members=3, early=2, late=4)
    assert figures["entries"] > 3 * 4 and figures["start_bytes_ratio"] <= 1.5


def test_a_lost_key_is_replaced_within_the_run():
    with club() as player:
        olga, ada, bo = player.world.machines.values()
        serving = bo.runtime
        shutil.rmtree(bo.disk / "tessera" / "trustees")
        approve(player, propose(bo, Governance.with_own_trustee), olga, ada)
        player.until(lambda: len(olga.state.charters) > len(olga.notice.charters), "the log has the new key")
        player.until(player._is_resealed, "the new key opens version 1")
        assert bo.runtime is serving


def test_a_host_who_has_replaced_her_lost_key_trains_on():
    with club() as player:
        olga, ada, bo = player.world.machines.values()
        shutil.rmtree(olga.disk / "tessera" / "trustees")
        approve(player, propose(olga, Governance.with_own_trustee), ada, bo)
        player.until(lambda: len(olga.state.charters) > len(olga.notice.charters), "the log has the new key")
        train(player, 2, olga, ada, bo)


def test_members_without_an_open_port_serve_a_training_that_has_ended_without_the_host():
    with LifeWorld(0) as world:
        player = Player(world, Life(0, (Chapter(Plan.FOUND),), founders=4))
        player.gather()
        olga, *guests = world.machines.values()
        for one in guests:
            one.has_open_port = False
        player.until(lambda: player._checkpoints(1) >= 1, "the first checkpoint", 0.25)
        off(player, olga)
        player.until(lambda: all(one.runtime and one.runtime.spec.serve.only for one in guests), "they begin to serve")
        begun = [one.runtime for one in guests]
        player.until(lambda: all(one.notice.answering == 1 for one in guests), "the log has that run")
        player.wait(15)
        assert [one.runtime for one in guests] == begun
        on(player, olga)
        player.until(player._serves, "all four serve")


def test_a_member_who_has_another_manifest_of_an_old_version_takes_the_one_that_the_log_names():
    with club(Plan.TRAIN_ON) as player:
        ada = player.members[1]
        version = player.finished[1]
        id = checkpoint_of(version)
        off(player, ada)
        ada.store.put(id.manifest, replace(load_manifest(ada.store, id), created=1).to_bytes())
        on(player, ada)
        player.until(
            lambda: ada.store.exists(id.manifest) and load_manifest(ada.store, id).digest == version.manifest,
            "Ada has the club's manifest",
        )


def test_a_power_cut_loses_what_was_not_synced_and_nothing_that_the_club_needs():
    with club() as player:
        world = player.world
        (player.host.disk / "unsynced").write_text("soon gone")
        for machine in player.members:
            world.cut_power(machine, 5.0)
        lost = {text.rpartition("/")[2] for _, _, text in world.trace._lines if str(text).startswith("loses ")}
        assert lost == {"loses unsynced", "join.lock"}
        player._answered.clear()
        player.until(player._serves, "version 1 answers")


def test_two_friends_serve_on_after_one_has_restored_a_backup_from_before_their_run():
    with club(founders=2) as player:
        olga, ada = player.members
        old = ada.backups[-1]
        train(player, 2, olga, ada)
        player.wait(30)
        assert olga.home.participant.context.view.number == 1
        player.mishaps.restore(ada, old, 2)
        player.until(lambda: has_said(player, ada, "VoteResumed"), "Ada votes again")
        assert olga.home.participant.context.has_quorum


@pytest.mark.parametrize(
    ("restored", "absent", "is_removed"),
    [("Ada", "Bo", True), ("Ada", "Olga", False), ("Olga", "Bo", False)],
)
def test_a_founder_with_a_backup_from_before_her_run_rejoins_it_without_another_founder(restored, absent, is_removed):
    with club(founders=4) as player:
        machine, away = (player.world.machines[name] for name in (restored, absent))
        here = [one for one in player.members if one is not away]
        run = machine.notice.run
        off(player, away)
        if is_removed:
            approve(player, propose(here[0], lambda one: one.without(absent)), *here[1:])
        player.until(lambda: not machine.runtime.protocol.context.view.member(away.peer), "the run goes on")
        player.mishaps.restore(machine, machine.backups[0], 2)
        player.until(lambda: all(has_weights(one) for one in here), f"{restored} serves again")
        assert machine.notice.run == run


def has_weights(machine):
    protocol = machine.runtime and machine.runtime.protocol
    return protocol and protocol.started and protocol.is_admitted and protocol.commit == protocol.context.step


def test_two_restored_members_vote_again_without_the_third_whom_the_club_has_removed():
    with LifeWorld(9_920_219) as world:
        player = CarelessPlayer(world, careless_life(9_920_219))
        play(player)
        assert player.met >= {"removal", "restore"}
