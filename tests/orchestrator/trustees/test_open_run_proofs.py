"""The proofs in the sealed store of an open run do not grow with the machines that have ever come."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest

from actors.sealing.stored_proofs import as_stored, post_views
from checkpoint import mailbox
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.storage.store import Store
from orchestrator.ledger.ledger_file import Ledger
from orchestrator.trustees import stored_runs
from orchestrator.trustees.stored_runs import StoredRuns, endorsement_text, post_genesis
from tests.orchestrator.open_run.public_page.open_run import OpenRun


def stored_views(folder, machines):
    """Return a store and its changes of view: the founding, one that admits these machines, and six with one each."""
    store = Store.open(str(folder / "store"))
    owner = PrivateKey("owner")
    with contextlib.closing(OpenRun(folder)) as run:
        run.start(owner=str(owner.public))
        for count in (machines, *[1] * 6):
            run.admit(count, view_number=run.newest.view_number + 1)
    post_genesis(store, run.genesis, owner.sign(endorsement_text("open", run.genesis.authority)))
    changes = list(Ledger(run.report))
    for number, change in enumerate(changes):
        post_views(store, "open", [change], changes[:number])
    return store, changes


def last_file(store):
    return list(mailbox.contents(store, mailbox.run_folder("open"), "view-"))[-1]


def test_a_change_of_view_has_the_same_size_after_ten_times_the_machines(tmp_path):
    few, many = (len(last_file(stored_views(tmp_path / str(count), count)[0])) for count in (40, 400))
    assert many < 1.1 * few


def test_heads_are_completed_in_any_order_with_few_views_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(stored_runs, "KEPT_VIEW_INTERVAL", 4)
    store, changes = stored_views(tmp_path, 40)
    (run,) = StoredRuns(store).named("open")
    assert run.proves(changes[-1])
    assert list(run._views) == [0, 4, 7]
    for change in reversed(changes):
        assert run.proven_decision(as_stored(change, changes)) == change.decision


@pytest.mark.parametrize("fault", ["no change", "another change", "another roster"])
def test_a_head_proves_only_the_roster_that_was_signed(tmp_path, fault):
    store, changes = stored_views(tmp_path, 40)
    honest = as_stored(changes[-1], changes)
    other = as_stored(replace(honest, decision=replace(changes[-1].decision, spares=("x",))), changes).decision.thin
    thin = {
        "no change": replace(honest.decision.thin, change=None),
        "another change": replace(honest.decision.thin, change=other.change),
        "another roster": other,
    }[fault]
    (run,) = StoredRuns(store).named("open")
    assert not run.proves(replace(honest, decision=replace(honest.decision, thin=thin)))
