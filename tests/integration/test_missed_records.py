"""Whole participants of a hosted run leave records from which a machine that was off proves every step."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from actors.club.decision_archive import TURN_S
from orchestrator.audit.verification.contributions import contributions
from orchestrator.club.folder.missed_records import MissedDecisions
from orchestrator.ledger.ledger_file import Ledger, LedgerFile
from orchestrator.ledger.proofs import proven_run
from orchestrator.telemetry.incidents.waiting import waiting_for
from orchestrator.testing.stub_crypto import StubCrypto
from orchestrator.trustees.stored_runs import StoredRuns
from tests.worlds.runtime.club import ClubWorld, club_spec


@pytest.mark.slow
@pytest.mark.parametrize("returns", [0, 33])
def test_the_hosts_folder_proves_all_steps_after_its_absence_and_a_power_cut_of_all(tmp_path, monkeypatch, returns):
    """With 33 returns of a guest, the host misses more decisions and changes of view than participants remember."""
    # As in a large club, whose members hand their votes back.
    monkeypatch.setattr("actors.steps.club.returning_members.fewest_voters", lambda context: 3)
    spec = club_spec(2, 400 if returns else 40)
    spec = replace(spec, train=replace(spec.train, num_microbatches=2))
    with ClubWorld(0, (2, 3 if returns else 2), spec, compute_s=10.0) as world:
        host, *guests = world.up()
        signatures = StubCrypto(world._secrets, "")
        monkeypatch.setattr(proven_run, "is_signed", signatures.verify)
        world.until(lambda: world.step >= 1, 900)
        world.crash(host, machine=True)
        world.until(lambda: world.step >= 4, 900)
        for _ in range(returns):
            world.shut_down(guests[-1])
            world.switch_on(guests[-1])
            world.until(lambda: world.newest.view.member(guests[-1].peer) is not None, 900)
        assert world.newest.view_number > 2 * returns
        for home in guests:
            world.crash(home, machine=True)
        last, steps = world.newest.slot, world.step
        world.switch_on(host)
        world.run(5)
        assert waiting_for(host.runtime.status()).startswith("waiting for s1r0 or s1r1")
        for home in guests:
            world.switch_on(home)
        world.run(3 * TURN_S)
        genesis = StoredRuns(store := world.store(host), signatures).named(spec.run_id)[0].genesis
        (ledger := LedgerFile(tmp_path)).begin(replace(genesis, members=(), signature=""))
        ledger.close()
        with closing(MissedDecisions(tmp_path, store)) as missed:
            assert sorted(missed.fetch(newest=True))[:last] == list(range(1, last + 1))
    ledger = Ledger(tmp_path)
    assert ledger.genesis.is_known
    run = proven_run.follow(genesis, list(ledger)[:last])
    assert (run.problem, run.steps) == ("", steps)
    assert sum(one.microbatches for one in contributions(run, [1, 1])) == 2 * steps * spec.train.num_microbatches
