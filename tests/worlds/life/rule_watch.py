"""Checks a club's rules while it lives: one history, nobody above their share, and the removed stay out."""

from __future__ import annotations

from dataclasses import replace

from orchestrator.tickets.people import person_group
from orchestrator.trustees.members import FURTHER_MACHINE
from sharding.plan.layer_shares import LayerShares
from tests.worlds.life.machine_world import MachineWorld
from tests.worlds.trace import Trace, Violation


class RuleViolation(Violation):
    """A rule of the club is broken."""


class RuleWatch:
    """Remembers every state that any machine of a world has had. It asks the log nothing about its own rules."""

    def __init__(self, world: MachineWorld) -> None:
        self._world = world
        self._history: dict[int, tuple[str, str]] = {}
        """The hashes of the state and of the charter after each entry."""
        self._seated: set[str] = set()
        self.removed: dict[str, int] = {}
        """Those who have lost their seats, each with the first timeline of the run that was then under way."""
        self._removed_by: dict[str, int] = {}
        """The first entry that was seen without her seat."""
        self.disobedient: set[str] = set()
        """Those whose programs ignore a removal. They may start a later run, but must get no weights in it."""
        self._model: LayerShares | None = None

    def check(self) -> None:
        """Raise RuleViolation for the first broken rule."""
        world = self._world
        states = [(state, one.name) for one in world.machines.values() if (state := one.state) is not None]
        for state, name in sorted(states, key=lambda one: one[0].entry):
            is_newest = state.entry > max(self._history, default=0)
            if self._history.setdefault(state.entry, known := (state.digest, state.charter.digest)) != known:
                raise self._broken(f"{name} has another entry {state.entry} than others have had")
            if is_newest:
                seated = {one.name for one in state.charter.seats}
                self.removed |= dict.fromkeys(self._seated - seated, state.notice.first_timeline)
                self._removed_by |= dict.fromkeys(self._seated - seated, state.entry)
                self._seated = seated
        for name, timeline in self.removed.items():
            if world.held_in.get(name, 0) > timeline:
                raise self._broken(f"{name} was removed, and has got trained weights in a later run")
        for state, name in states:
            runtime = world.machines[name].runtime
            knows_it = name in self.removed and state.entry >= self._removed_by[name]
            if (
                knows_it
                and name not in self.disobedient
                and runtime
                and self.removed[name] < runtime.spec.checkpoint.first_timeline == state.notice.first_timeline
            ):
                raise self._broken(f"{name} was removed, and takes part in a later run")
        self._check_shares()

    def _check_shares(self) -> None:
        world = self._world
        if not world.runs:
            return
        spec = next(iter(world.runs.values()))[0]
        model = self._model = self._model or LayerShares.of(spec.model, spec.layout)
        # The trustees of labs may raise the limit when they cut their training anew.
        raised = (run.layout.max_model_share for run, _ in world.runs.values() if run.layout.majority_cuts)
        model = replace(model, limit=max([model.limit, *raised]))
        people: dict[str, set[int]] = {}
        # Shares and keys count the embedding as layer 0.
        held = {name: {one + 1 for one in layers} for name, layers in world.held.items()}
        for name, layers in (*held.items(), *world.keys.items()):
            people.setdefault(person_group(FURTHER_MACHINE.sub("", name)), set()).update(layers)
        for person, layers in people.items():
            if not model.allows(layers):
                raise self._broken(
                    f"{person} has had the weights or the keys of {model.share(layers):.0%} of the model"
                )

    def _broken(self, text: str) -> RuleViolation:
        return RuleViolation(self._world.seed, text, self._world.trace or Trace())
