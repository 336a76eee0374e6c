"""A member's export in a club's life: her request, the trustees' consent, and the weights that she then opens."""

from __future__ import annotations

from typing import Any

from actors.participant.storage.state_dir import KEPT
from actors.shards.storage.part_saver import load_checkpoint
from checkpoint.kept import end_wishes, missing_bytes, wish_for
from checkpoint.load import load_named_manifest
from orchestrator.club.folder.version_results import checkpoint_of
from orchestrator.club.formats.versions import Version
from orchestrator.trustees.consent import PendingExport
from orchestrator.trustees.members import kept_here
from tests.worlds.life.machine import Machine
from tests.worlds.life.rule_watch import RuleViolation
from tests.worlds.life.world import LifeWorld
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.trace import Trace


def opened_hash(world: LifeWorld, machine: Machine, version: Version, stage: int, keys: tuple[bytes, ...]) -> str:
    """Return the hash of a stage's parameters in one member's folder. Raises ValueError."""
    id = checkpoint_of(version)
    specs = [spec for spec, _ in world.runs.values()]
    with_cuts = [one for one in specs if one.mesh.hands_over and one.checkpoint.first_timeline <= id.timeline]
    spec = with_cuts[-1] if with_cuts else specs[0]
    engine: Any = NumpyEngine(spec.serving(stage), 0)
    place = str(machine.folder / KEPT), id.timeline, id.commit
    load_checkpoint(engine, place, stage, spec.layout.stages, reads=True, named=version.manifest, keys=keys)
    return str(engine.parameter_hash())


class Export:
    """Takes the steps of `tessera export`, without writing a model.

    Args:
        world: in which it happens.
        machine: of the member who asks.
        version: that she wants.
        consents: the names of those who have approved, by the code of the request.
    """

    def __init__(self, world: LifeWorld, machine: Machine, version: Version, consents: dict[str, set[str]]) -> None:
        self.machine = machine
        self.version = version
        self._world = world
        self._consents = consents

    def repeat(self) -> bool:
        """Type the command again, and return whether the model has come. Raises ValueError, and Violation."""
        store = self.machine.store
        with self.machine.in_use():
            manifest = load_named_manifest(store, checkpoint_of(self.version), self.version.manifest)
            wish_for(store, manifest.id)
            ((key, _),) = kept_here(manifest.run)
            pending = PendingExport(store, manifest, key)
            answers = pending.answers
            answers.collect(store)
            if not answers.is_complete and answers.refusals:
                pending.finish()  # she withdraws it, and asks anew
            elif not answers.is_complete:
                pending.post()
            elif not missing_bytes(store, manifest):
                self._check(pending, len(manifest.stages))
                pending.finish()
                end_wishes(store)
                return True
        return False

    def _check(self, pending: PendingExport, stages: int) -> None:
        world = self._world
        asker = self.machine.name
        agreed = {asker, *self._consents.get(pending.request.code, ())}
        if len(agreed) < pending.answers.wanted.terms.threshold:
            text = f"{asker} has the whole model, with the consent of only {', '.join(sorted(agreed))}"
            raise RuleViolation(world.seed, text, world.trace or Trace())
        keys = pending.answers.keys()
        for stage in range(stages):
            held = world.weights[checkpoint_of(self.version), stage]
            if opened_hash(world, self.machine, self.version, stage, keys) != held:
                raise world.violation(f"the export of {asker} has other weights than the members have held")
