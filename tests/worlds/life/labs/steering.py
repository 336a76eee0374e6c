"""A lab asks for a change of settings from its login node, and the others consent one after the other."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from orchestrator.club.folder.club_folder import ClubFolder, club_named
from orchestrator.club.people.governance import Governance
from orchestrator.club.people.setting_requests import SettingRequests
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.run.control.setting_orders import given_values
from tests.worlds.life.labs.login_node import on_login_node
from tests.worlds.life.labs.story import LabsStory
from tests.worlds.life.machine import CLUB, Machine
from tests.worlds.life.world import LifeWorld

THINKING_S = 8.0
"""The longest time until the next lab looks at the request."""


class SettingChange:
    """The relay and the labs' running commands carry the mail. As few labs consent as the club needs.

    Args:
        world: in which it happens.
        story: has the change, if any.
    """

    def __init__(self, world: LifeWorld, story: LabsStory) -> None:
        self._world = world
        self._change = story.change
        self._machines = [world.machines[lab.name] for lab in story.labs]
        world.kernel.rng.shuffle(self._machines)
        self._code = ""
        self._due_at = math.inf if story.votes_without_jobs or not story.change else 0.0
        self.consents: set[str] = set()
        self.has_voted_without_jobs = False
        """Whether a lab has consented to a request that it can have heard of only from the relay."""
        self._has_had_job = False

    @property
    def is_agreed(self) -> bool:
        """Whether more than half of the labs have consented."""
        return 2 * len(self.consents) > len(self._machines)

    def begin(self, change: str = "") -> None:
        """Let a lab ask now, for the story's change or for another one, unless the labs have begun already."""
        if self._due_at == math.inf:
            self._change = change or self._change
            self._due_at = 0.0

    def poll(self) -> None:
        """Let the next lab type its command, if that is due."""
        world = self._world
        has_job = any(machine.programs for machine in world.machines.values())
        self._has_had_job |= has_job and bool(self._code)
        if world.now < self._due_at or self.is_agreed:
            return
        self._due_at = world.now + THINKING_S * world.kernel.rng.random()
        if not self._code:
            self._machines.append(self._machines.pop(0))  # the last one may not have seen the checkpoint
            self._type(self._machines[0], self._ask)
            return
        for machine in self._machines:
            if machine.name not in self.consents and self._type(machine, self._approve):
                self.has_voted_without_jobs |= not self._has_had_job
                return
        if not has_job and not self._has_had_job and len(self.consents) == 1:
            raise world.violation("no lab can consent to a request while no job runs")

    def _type(self, machine: Machine, command: Callable[[ClubFolder], bool]) -> bool:
        """Run a command between two exchanges of mail, and return whether the lab has consented by it."""
        world = self._world

        def with_mail() -> bool:
            club = exchange_mail(club_named(CLUB), world.system.network)
            if has_consented := command(club):
                send_mail(club, partial(world.tell, machine), world.system.network)
            return has_consented

        try:
            if not on_login_node(world, machine, with_mail):
                return False
        except ValueError as error:  # it is too early or too late
            machine.refusal = str(error)
            return False
        world.tell(machine, f"consents to {self._change}")
        self.consents.add(machine.name)
        return True

    def _ask(self, club: ClubFolder) -> bool:
        """Do what `tessera set` does."""
        requests = SettingRequests(club)
        values = given_values([self._change], replace(requests.config, **vars(requests.steering.newest)))
        intention, _ = requests.ask(requests.checked(values))
        self._code = intention.code
        return True

    def _approve(self, club: ClubFolder) -> bool:
        """Do what `tessera trustee approve --request CODE` does."""
        question = next((one for one in Governance(club).questions() if one.code == self._code), None)
        if question is not None:
            question.agree()
        return question is not None
