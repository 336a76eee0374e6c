"""Renews a run's claim of its store, and tells whether another run's claim has expired.

A *claim* is a small file by which a run reserves a checkpoint folder; see `run_claims`. A lost machine cannot delete
its claim, so the run renews it while it lives, and another run may take the store once it has expired.

A run can lose its store while it lives, for example on a laptop that was suspended. Runs that begin later have a higher
first timeline. So a run knows that its store was taken, and saves nothing more.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
from collections.abc import Callable, Iterator, Mapping

from checkpoint.format.errors import StoreError
from checkpoint.storage.run_claims import FOLDER, RunClaim, delete_if_allowed, read_claims, write_claim
from checkpoint.storage.store import Store

RENEWAL_S = 20.0
"""Time between two renewals. More often costs requests; less often, a second run waits longer to hear of the first."""
LEASE_S = 90.0
"""A claim that was not renewed for this long has run out. With less time, a run that cannot reach its store for a
moment loses it; with more, a training run that continues on another machine after a failure waits for longer."""
POLL_S = 2.0
"""Time between two polls of the claim of another run."""


def is_owner(claims: Mapping[str, RunClaim], run: str, first_timeline: int) -> bool:
    """Whether the store still belongs to a run: no run has claimed it later, not even one of the same id.

    Args:
        claims: all claims in the store, by run.
        run: its id.
        first_timeline: the timeline that its participants began with.
    """
    own = claims.get(run)
    if own is None or own.first_timeline > first_timeline:
        return False
    return all(claim.first_timeline <= own.first_timeline for claim in claims.values())


def renew(store: Store, run: str, first_timeline: int, guest: str = "") -> bool:
    """Renew the claim of a run; return False if its store was taken by another one. Raises StoreError.

    guest: the name of a guest who renews in the driver's place. The claim then names no process, as the run has
    outlived its driver.
    """
    claims = read_claims(store)
    if not is_owner(claims, run, first_timeline):
        return False
    claim = dataclasses.replace(claims[run], machine=guest, process_table="") if guest else claims[run]
    write_claim(store, dataclasses.replace(claim, renewals=claim.renewals + 1))
    return True


@contextlib.contextmanager
def renewed(store: Store, run: str, first_timeline: int) -> Iterator[None]:
    """Renew the claim of a run in a thread."""
    ended = threading.Event()

    def renew_regularly() -> None:
        while not ended.wait(RENEWAL_S):
            with contextlib.suppress(StoreError):  # the next attempt may reach the store
                if not renew(store, run, first_timeline):
                    return

    thread = threading.Thread(target=renew_regularly, name="renew-claim", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(POLL_S)  # not forever: the store may not answer


def has_run_out(store: Store, claim: RunClaim, say: Callable[[str], None]) -> bool:
    """Whether nobody renews a claim any more. Waits until it is certain, at most LEASE_S. Raises StoreError.

    Args:
        store: the store that has the claim.
        claim: another run's claim.
        say: called with a sentence for the user before a wait.
    """
    age = _age(store, claim)
    if age is not None and age > LEASE_S:
        return True
    left = LEASE_S - max(0.0, age or 0.0)
    say(f"Run {claim.run} has saved there from {claim.machine}. Waiting up to {left:.0f} s to see whether it lives ...")
    deadline = time.monotonic() + left
    while time.monotonic() < deadline:
        time.sleep(POLL_S)
        current = read_claims(store).get(claim.run)
        if current != claim:
            return current is None
    return True


def _age(store: Store, claim: RunClaim) -> float | None:
    """Return the seconds since the claim was written, by the store's clock; None if the store does not tell."""
    clock = f"{FOLDER}/{claim.run}.clock"
    store.put(clock, b"")
    clock_info = store.info(clock)
    claim_info = store.info(claim.path)
    delete_if_allowed(store, clock)
    if clock_info is None or claim_info is None or clock_info.modified is None or claim_info.modified is None:
        return None
    return clock_info.modified - claim_info.modified
