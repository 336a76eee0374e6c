"""A club in virtual time, and what its people do in the stories of the tests."""

from __future__ import annotations

import math
from contextlib import contextmanager

from checkpoint.format.seal import key_name
from checkpoint.load import load_manifest
from checkpoint.sealing.format.charter import machine_code
from checkpoint.sealing.stored_keys import load_keys
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.folder.version_results import checkpoint_of
from orchestrator.club.operate import trustee_actions
from orchestrator.club.people.governance import Governance
from tests.worlds.life.player import Player
from tests.worlds.life.story import Chapter, Life, Plan
from tests.worlds.life.world import LifeWorld


@contextmanager
def club(*plans, seed=0, **shape):
    """Yield the player of a club that serves version 1, after these further chapters."""
    with LifeWorld(seed) as world:
        player = Player(world, Life(seed, tuple(map(Chapter, (Plan.FOUND, *plans))), **shape))
        player.play()
        yield player


def off(player, *machines):
    for machine in machines:
        player.world.switch_off(machine, math.inf)


def on(player, *machines):
    for machine in machines:
        machine.off_until = player.world.now


def rules(machine, do=lambda rules: rules):
    with machine.in_use():
        return do(Governance(club_named("club")))


def propose(machine, make):
    proposal = rules(machine, make)
    rules(machine, lambda one: one.propose(proposal))
    return proposal.code


def sees(machine, code):
    return any(one.code == code for one in rules(machine, Governance.questions))


def approve(player, code, *machines):
    player.until(lambda: all(sees(one, code) for one in machines), f"they hear of request {code}")
    assert all(player.world.approve(one, code) for one in machines)


def typed(player, machine, action, **options):
    with machine.in_use():
        getattr(trustee_actions, action)("", **options, console=player.world.console(machine))


def opened_by(machine, number=1):
    manifest = load_manifest(machine.store, checkpoint_of(machine.notice.versions[number - 1]))
    terms = load_keys(machine.store, manifest).terms
    return terms.threshold, {key_name(one) for one in terms.trustees}


def has_said(player, machine, words):
    return any(name == machine.name and words in str(text) for _, name, text in player.world.trace._lines)


def admit(player, stage):
    machine = player.invite(f"mesh.stage={stage}")
    player.until(lambda: player._approve(machine_code(machine.peer)) or machine.name in player.world.held, "admitted")
    return machine


def train(player, number, *machines):
    player.world.type(player.host, player._hosts(version=number, continues=True))
    player.until(lambda: all(one.notice.answering == number for one in machines), f"version {number} answers")
