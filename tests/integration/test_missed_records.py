"""Whole participants of a hosted run leave records from which a machine that was off proves every step."""

from __future__ import annotations

from dataclasses import asdict, replace

import pytest

from actors.participant.decision_archive import TURN_S, pages_of
from actors.steps.consensus.committed_view import Voter
from actors.transport.security.identity import Owner
from checkpoint.config import CheckpointConfig
from checkpoint.storage.store import Store
from orchestrator.ledger.genesis import Genesis, settings_hash
from orchestrator.ledger.ledger_file import Ledger, LedgerFile
from orchestrator.run.missed_records import MissedDecisions
from orchestrator.simulation.membership.stub_crypto import StubCrypto
from orchestrator.simulation.runtime.numpy_model import base_spec
from orchestrator.simulation.runtime.world import RuntimeWorld
from orchestrator.telemetry.incidents.waiting import waiting_for
from orchestrator.verification import proven_run
from orchestrator.verification.contributions import contributions

STEPS = 40


@pytest.mark.slow
def test_the_store_proves_all_steps_after_absences_and_a_power_cut_of_all(tmp_path, monkeypatch):
    spec = base_spec(2, 2, steps=STEPS, local_snapshot_interval=1, on_stage_lost="rollback")
    signed, store = {"model": asdict(spec.model)}, Store.open(url := str(tmp_path / "store"))
    mesh, saved = replace(spec.mesh, hosted=True), CheckpointConfig(url, 20)
    spec = replace(spec, mesh=mesh, checkpoint=saved, config_hash=settings_hash(signed))
    with RuntimeWorld(0, (2, 2), spec) as world:
        homes, decisions = world.up(), world.invariants.decisions
        first = tuple(Voter(home.peer, 0, home.name, home.spec.stage.index) for home in homes)
        monkeypatch.setattr(proven_run, "is_signed", StubCrypto(world._secrets, "").verify)
        for step, off in ((3, homes[:1]), (25, homes)):
            world.until(lambda step=step: any(one.step >= step for one in decisions.values()), 900)
            for home in off:
                world.crash(home, machine=True)
        for home in homes[2:]:
            world.restart(home)
        world.run(30)
        assert waiting_for(homes[2].runtime.status()) == "waiting for s0r0 or s0r1 (stage 0)"
        for home in homes[:2]:
            world.restart(home)
        world.until(lambda: any(one.finished for one in decisions.values()), 900)
        world.run(TURN_S)
    genesis = Genesis(spec.run_id, first, Owner.create(tmp_path / "owner").ca_pem.decode(), "", signed)
    (ledger := LedgerFile(tmp_path)).begin(genesis)
    ledger.close()
    missed = MissedDecisions(tmp_path, store)
    assert sorted(missed.fetch(newest=True)) == list(range(1, max(decisions) + 1))
    missed.close()
    run = proven_run.follow(genesis, Ledger(tmp_path))
    assert (run.problem, run.steps, run.finished) == ("", STEPS, True)
    assert sum(one.microbatches for one in contributions(run, [1, 1])) == 2 * STEPS * spec.train.num_microbatches
    pages = pages_of(store, spec.config_hash)
    assert len(pages) < STEPS / 3 and sum(one.last - one.first + 1 for one in pages) < 2 * max(decisions), pages
