"""A member becomes the host, in the orders that real people produce. The club's commands run in virtual time."""

from __future__ import annotations

import pytest

from checkpoint.sealing.format.charter import machine_code
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.operate.host_tickets import revoke_in_club
from orchestrator.club.people.governance import Governance
from orchestrator.club.versions.contributions import Contributions
from tests.integration.club_world import (
    admit,
    approve,
    club,
    has_said,
    off,
    on,
    rules,
    sees,
    train,
    typed,
)
from tests.worlds.life.audit import play
from tests.worlds.life.careless import CarelessPlayer, careless_life
from tests.worlds.life.player import TINY
from tests.worlds.life.story import Chapter, Plan
from tests.worlds.life.world import LifeWorld

pytestmark = pytest.mark.slow


def test_a_revocation_outlasts_the_host():
    with club(Plan.ADMIT) as player:
        olga, ada, _, cy = player.world.machines.values()
        off(player, cy, olga)
        with olga.in_use():
            assert revoke_in_club("club", ["Cy"], player.world.console(olga))
        on(player, olga)
        player.until(lambda: "Cy" in player.world.rules.removed, "the log has it")
        player.play_chapter(Chapter(Plan.SUCCEED))
        on(player, cy)
        train(player, 2, ada, cy)
        assert (ada.notice.host, cy.runtime) == ("Bo", None) and has_said(player, cy, "the club has removed it")


def test_a_succession_and_a_version_of_the_former_host_get_one_order():
    with club() as player:
        olga, ada, bo = player.world.machines.values()
        cy = admit(player, olga.runtime.spec.stage.index)
        off(player, olga)
        olga.command = player._hosts(version=2, continues=True)
        player.host = cy
        player.world.type_beside(cy, player._hosts(take_over=True))
        player.until(lambda: all(rules(one, Governance.questions) for one in (ada, bo)), "they hear of it")
        code = rules(ada, Governance.questions)[0].code
        approve(player, code, ada)
        player.wait(10)
        off(player, ada)
        approve(player, code, bo)
        player.wait(20)
        off(player, bo, cy)
        on(player, olga, ada)
        player.until(lambda: ada.notice.answering == 2, "Olga and Ada have trained version 2")

        cy.command = player._hosts(take_over=True)
        on(player, bo, cy)
        player.answering = 2
        player.until(lambda: cy.notice.host == "Cy" and player._serves(), "all four serve version 2 under Cy")


def test_a_founder_who_has_taken_her_club_back_and_restores_an_older_backup_is_not_refused_for_the_clubs_settings():
    with LifeWorld(9_600_233) as world:
        player = CarelessPlayer(world, careless_life(9_600_233))
        play(player)
        assert player.met >= {"take-over", "restore"}


def test_a_founder_with_a_backup_from_before_the_founding_follows_her_successor_until_she_is_removed():
    with club(Plan.SUCCEED) as player:
        olga, ada, bo = player.members
        player.mishaps.restore(olga, olga.backups[0], 2)
        player.until(lambda: olga.state == bo.state and olga.runtime, "Olga is Bo's guest")
        typed(player, ada, "remove", name="Olga")
        player.until(lambda: player._approve_amendments() or has_said(player, olga, "has removed it"), "Olga is told")


@pytest.mark.parametrize("agrees_first", [True, False])
def test_a_successor_who_has_withdrawn_unheard_takes_over_by_the_same_command(agrees_first):
    with club() as player:
        olga, ada, bo = player.members
        player.host = ada
        command = player._hosts(take_over=True)
        player.world.type_beside(ada, command)
        player.until(lambda: rules(bo, Governance.questions), "Bo hears of it")
        (code,) = (one.code for one in rules(bo, Governance.questions))
        off(player, ada)
        rules(ada, lambda one: one.withdraw(*one.own_requests()))
        entry = bo.state.entry
        if agrees_first:
            approve(player, code, bo)
            player.until(lambda: bo.state.charter.host == "Ada", "the others have agreed")

        player.world.type(ada, command)
        on(player, ada)
        if not agrees_first:
            player.until(lambda: bo.state.entry > entry, "the withdrawal is an entry")
            assert bo.state.charter.host == "Olga"
            approve(player, code, bo)
        player.until(lambda: all(one.notice.host == "Ada" for one in (olga, ada, bo)), "all follow Ada")
        assert has_said(player, ada, "You have withdrawn this request")


def test_a_second_take_over_on_one_machine_is_refused_and_the_first_goes_on():
    with club() as player:
        olga, ada, bo = player.members
        player.host = ada
        for _ in range(2):
            player.world.type(ada, player._hosts(take_over=True))
        player.until(lambda: rules(bo, Governance.questions), "Bo hears of it")
        assert has_said(player, ada, "Another `tessera host --take-over` runs")
        key = (ada.folder / "next.owner" / "owner.key").read_bytes()
        approve(player, rules(bo, Governance.questions)[0].code, bo)
        player.until(lambda: all(one.notice.host == "Ada" for one in (olga, ada, bo)), "all follow Ada")
        assert (ada.folder / "owner" / "owner.key").read_bytes() == key


def newcomer_before_a_succession(player):
    """Return a newcomer who has applied with Olga's ticket, once Olga knows that Bo is the host."""
    olga, ada, bo = player.members
    cy = player.invite()
    player.until(lambda: cy.peer, "Cy has a key")
    player.until(lambda: sees(ada, machine_code(cy.peer)), "Cy has applied")
    player.host = bo
    player.world.type_beside(bo, player._hosts(take_over=True))
    player.until(lambda: len(rules(ada, Governance.questions)) == 2, "Ada hears of it")
    (code,) = {one.code for one in rules(ada, Governance.questions)} - {machine_code(cy.peer)}
    approve(player, code, ada)
    player.until(lambda: olga.state.charter.host == "Bo", "Bo is the host")
    return cy


def test_a_former_hosts_ticket_counts_if_the_trustees_admit_its_machine_after_the_succession():
    with club() as player:
        _, ada, bo = player.members
        cy = newcomer_before_a_succession(player)
        player.until(lambda: (bo.folder / "owner").exists(), "Bo has taken over")
        approve(player, machine_code(cy.peer), ada)
        player.until(lambda: "Cy" in player.world.held and cy.notice.host == "Bo", "Cy has her stage")


def test_a_newcomer_with_a_former_hosts_ticket_is_told_so_and_enters_with_a_new_one():
    with club() as player:
        cy = newcomer_before_a_succession(player)
        player.until(lambda: "Ask Bo for another" in cy.refusal, "Cy is told")
        cy.command = player.world.joins(cy, player.host)
        player.until(lambda: player._approve(machine_code(cy.peer)) or "Cy" in player.world.held, "Cy has her stage")


def test_a_founder_who_has_taken_her_club_back_trains_on():
    with club(Plan.SUCCEED) as player:
        olga, ada, bo = player.members
        player.host = olga
        player.world.type_beside(olga, player._hosts(take_over=True))
        player.until(lambda: player._approve_amendments() or ada.notice.host == "Olga", "Olga hosts again")
        train(player, 2, olga, ada, bo)


def test_a_successor_without_a_config_trains_on_the_accepted_files_and_a_refused_command_ends_nothing(tmp_path):
    with club(founders=4) as player:
        world = player.world
        olga, ada, bo, _ = world.machines.values()
        (tmp_path / "garden.txt").write_text("".join(f"The garden has {n} rakes.\n\n" for n in range(60)))
        with bo.in_use():
            file = Contributions(club_named("club")).offer(tmp_path / "garden.txt", "text")
        player.until(lambda: file.bundle.arrived(olga.store) == 1, "the host has the file")

        serving = olga.runtime
        world.type_beside(olga, world.hosts(olga, [*TINY, "data.source=missing.txt"], continues=True))
        player.until(lambda: olga.refusal, "her command is refused")
        assert olga.runtime is serving
        with olga.in_use():
            Contributions(club_named("club")).decide(file, is_accepted=True)
        player.until(lambda: file.bundle.arrived(ada.store) == 1, "Ada has it, too")
        off(player, olga)

        def without_config(**options):
            return world.hosts(ada, [], config=None, **options)

        world.type_beside(ada, without_config(take_over=True))
        player.until(lambda: player._approve_amendments() or bo.notice.host == "Ada", "Ada hosts")
        world.type(ada, without_config(continues=True))
        player.until(lambda: bo.notice.answering == 2, "version 2 answers")
        first, second = bo.notice.versions
        assert [one.name for one in second.sources] == ["garden.txt"] and second.steps == first.steps


def test_a_successor_calls_the_restored_founder_who_takes_herself_for_the_host():
    with LifeWorld(9_800_315) as world:
        player = CarelessPlayer(world, careless_life(9_800_315))
        play(player)
        assert player.met >= {"take-over", "restore"}


def test_a_former_host_in_her_old_run_hides_no_successor_and_is_refused_by_no_rival():
    with LifeWorld(14_000_291) as world:
        player = CarelessPlayer(world, careless_life(14_000_291))
        play(player)
        assert "take-over" in player.met and "refuses this machine" not in world.machines["Olga"].refusal
