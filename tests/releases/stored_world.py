"""A world in virtual time whose participants start from the state directories that a release has left."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from orchestrator.testing.home import Home
from orchestrator.testing.real_engine import real_engine
from tests.integration.serving_world import GeneratingShards, engine_of
from tests.worlds.runtime.world import RuntimeWorld


class StoredWorld(RuntimeWorld):
    """Has the product's engine and the stored keys, so that stored signatures are really verified."""

    def __init__(self, specs):
        self.decisions = {}
        """Slot -> the decision that the participants have taken in this world, or have found on their disks."""
        keys = (Identity.load_or_create(Path(spec.folder)) for spec in specs)
        signers = {key.peer_id: RunCrypto(key, specs[0].run_id) for key in keys}
        seams = {"engine": engine_of, "shards": GeneratingShards} if specs[0].serve.only else {"engine": real_engine}
        super().__init__(0, [], specs[0], crypto=lambda _, peer: signers[peer], checks=False, **seams)
        self.liveness.check = lambda *_: None  # it expects commits, and a run from its beginning
        self.watch = self._note
        self.found(specs)

    def _add_home(self, spec):
        folder = Path(spec.folder)
        peer = Identity.load_or_create(folder).peer_id
        local = replace(spec.local, data_parallel=1, tensor_parallel=1, sequence_parallel=False)
        self.homes[peer] = Home(peer, replace(spec, local=local), folder)
        return self.homes[peer]

    def _note(self, home, effect):
        decision = home.participant.context.decision
        assert self.decisions.setdefault(decision.slot, decision).digest == decision.digest

    @property
    def newest(self):
        return self.decisions[max(self.decisions)] if self.decisions else None

    def event_names(self):
        return {event.name for home in self.up() for event in home.runtime.status().events}
