"""Causes a story's spike and going back, and tells the steps that these give up from steps that are lost."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from actors.interface.spec import ParticipantSpec
from actors.steps.consensus.decision import Decision
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.log.changes import SetSettings
from orchestrator.club.log.run_rules import commit_of
from orchestrator.club.log.state import ClubState
from orchestrator.club.people.setting_requests import SettingRequests
from sharding.plan.steering import GO_BACK, has_gone_back
from tests.integration.switching.story import SAMPLES, Story, Strike
from tests.worlds.life.labs.login_node import on_login_node
from tests.worlds.life.labs.steering import SettingChange
from tests.worlds.life.machine import CLUB
from tests.worlds.life.world import LifeWorld
from tests.worlds.strangers.tokens import OpenNumberedTokens

GONE = "a chosen checkpoint that is gone"
LATE_STEPS = 10
"""An agreement within the last so many steps may reach the run only after its end."""


def with_garbage(world: LifeWorld, samples: range) -> None:
    """Let these samples make the loss spike. The others have so few tokens that they are soon learned."""
    world.tokens = lambda spec: OpenNumberedTokens(replace(spec, model=replace(spec.model, vocab_size=4)), samples)


class Returns:
    """Each skip and each word of the trustees accounts for one return, and only to its own step.

    Args:
        world: in which it happens.
        story: has the spike and the going back, if any.
        met: takes what has occurred.
        strike: takes a lab's job away.
    """

    def __init__(self, world: LifeWorld, story: Story, met: set[str], strike: Callable[[Strike], None]) -> None:
        self._world = world
        self._story = story
        self._met = met
        self._strike = strike
        self._request: SettingChange | None = None
        self._agreed_at: int | None = None
        """The step at which the log has first had the story's going back."""
        self._version = 1
        self._skips = 0
        self._settled = 0
        """How many returns of the trustees have been carried out, or have found their checkpoint gone."""
        if story.spike is not None:
            with_garbage(world, range(story.spike.step * SAMPLES, (story.spike.step + 1) * SAMPLES))

    def poll(self, step: int) -> None:
        """Let the next trustee act, if that is due."""
        wanted = self._story.going_back
        if wanted is None or (step < wanted.step and self._request is None):
            return
        if self._request is None or not self._request.consents:  # the checkpoint may go before anybody has asked
            if not (offered := self._offered()):
                return
            self._request = SettingChange(self._world, replace(self._story.founding, change=""))
            self._request.begin(f"{GO_BACK}={offered[-1 - wanted.depth :][0]}")
        self._request.poll()
        if self._agreed_at is None and self.agreed():
            self._agreed_at = step
            self._follow_with(wanted.strike)

    def _offered(self) -> list[int]:
        machine = self._world.machines[self._world.kernel.rng.choice(self._story.labs).name]
        try:
            return on_login_node(self._world, machine, lambda: SettingRequests(club_named(CLUB)).checkpoints())
        except ValueError:  # it is too early or too late
            return []

    def agreed(self) -> list[int]:
        """Return the commits of the returns that the log has."""
        return _commits(max((state.settings for state in self._states()), key=len, default=()))

    def _states(self) -> list[ClubState]:
        return [state for machine in self._world.machines.values() if (state := machine.state)]

    def _follow_with(self, strike: Strike | None) -> None:
        if strike is not None:
            self._world.kernel.after(strike.delay_s, self._strike, strike)

    def explains_start(self, spec: ParticipantSpec) -> bool:
        """Take a new run. Return whether it is meant to begin where it does."""
        start = spec.checkpoint
        state = next((one for one in self._states() if one.notice.first_timeline == start.first_timeline), None)
        version = state.notice.in_training if state else None
        if version is not None and version.number != self._version:  # it counts anew, also if it begins with a switch
            self._version = version.number
            self._skips = 0
            self._settled = 0
        is_meant = self._has_new_skip([at for at, _ in start.skips_before], start.first_commit)
        applied = _commits(state.settings[: state.applied_settings]) if state else []
        if state is not None and len(applied) < self._settled:
            self._world.problems.append("the training has forgotten that it has gone back")
        for commit in applied[self._settled :]:
            is_meant |= self._settle("going back by a switch" if commit == start.first_commit else GONE)
        return is_meant

    def explains(self, spec: ParticipantSpec, decision: Decision, before: Decision | None) -> bool:
        """Take a run's newest decision, and the one before it. Return whether it is meant to give up steps."""
        for change in decision.changes[len(before.changes) if before else 0 :]:
            if GO_BACK not in change.values:
                continue
            if not has_gone_back(change):
                self._settle(GONE)
            elif self.agreed()[self._settled :][:1] == [decision.step]:
                return self._settle("going back within a cut")
        skips = [at for at, _ in spec.checkpoint.skips_before]
        skips += (change.step for change in decision.changes if change.skipped)
        return self._has_new_skip(skips, decision.step)

    def _settle(self, occurrence: str) -> bool:
        """Count the trustees' next return, and return whether the training has gone back."""
        self._settled += 1
        self._met.add(occurrence)
        return occurrence != GONE

    def _has_new_skip(self, steps: list[int], commit: int) -> bool:
        if len(steps) < self._skips:
            self._world.problems.append("the training has forgotten a skip")
        is_new = len(steps) > self._skips
        self._skips = len(steps)
        if is_new and self._story.spike is not None:
            self._met.add("a spike")
            self._follow_with(self._story.spike.strike)
        return is_new and steps[-1] == commit

    def check_end(self, steps: int) -> None:
        """The garbage is skipped once, and the trustees are not ignored. Raises Violation.

        `steps` is the length of the training, which the trustees may have cut short before the spike.
        """
        spike = self._story.spike
        if spike is not None and self._skips != (spike.step < steps):
            raise self._world.violation(f"a spike at step {spike.step} of {steps} has led to {self._skips} skips")
        if self._agreed_at is not None and self._agreed_at < steps - LATE_STEPS and not self._settled:
            raise self._world.violation(f"the trustees have agreed to go back at step {self._agreed_at}, in vain")


def _commits(changes: Sequence[SetSettings]) -> list[int]:
    return [commit for commit in map(commit_of, changes) if commit is not None]
