"""The run's owner renews the tickets of participants that serve a stage."""

from __future__ import annotations

import contextlib
import time
from datetime import UTC, datetime
from typing import Any

import ray

from actors.participant.storage.state_dir import owner_folder_at
from actors.transport.security.identity import DAYS, Owner
from actors.transport.security.vouchers import renewal_for
from actors.transport.wire.errors import IdentityError
from orchestrator.config.extension import kind_of_run
from orchestrator.config.run_config import RunConfig

INTERVAL_S = 1800.0
"""The seconds between two looks. A home that works for one hour a day is found."""
LASTING_INTERVAL_S = 20.0
"""Where tickets have to last, a short one is made long at once: the run may rest for years after one evening."""
DUE_SHARE = 0.5
"""The fraction of a ticket's lifetime that marks it as due for renewal. The owner may be away for the rest of it."""
ANSWER_S = 5.0


def credentials_of(actor: Any) -> dict[str, bytes]:
    """Ask a MeshActor for name -> certificates of the voters with a ticket. Raises RayError."""
    found: dict[str, bytes] = ray.get(actor.ticket_credentials.remote(), timeout=ANSWER_S)
    return found


def send_renewals(actor: Any, owner: Owner, share: float, days: int = 0) -> dict[str, bytes]:
    """Renew tickets of which this share of the time is over; return name -> the old certificates. Raises RayError."""
    old = credentials_of(actor)
    new = {}
    for name, credential in old.items():
        with contextlib.suppress(IdentityError):  # an odd name from a delegate does not stop the others
            if pem := renewal_for(owner, credential, datetime.now(UTC), share, days):
                new[name] = pem
    ray.get(actor.send_renewals.remote(new), timeout=ANSWER_S)
    return {name: old[name] for name in new}


class PeriodicRenewal:
    """Called often, with a MeshActor that answers. Does nothing on machines without the owner's key."""

    def __init__(self, config: RunConfig) -> None:
        self._folder = owner_folder_at(config.site, config.run_id)
        self._must_last = kind_of_run(config).has_lasting_tickets
        self._interval_s = LASTING_INTERVAL_S if self._must_last else INTERVAL_S
        self._due_at = time.monotonic() + self._interval_s

    def __call__(self, actor: Any) -> None:
        """Renew what is due. What fails is tried again next time."""
        if time.monotonic() >= self._due_at:
            self._due_at = time.monotonic() + self._interval_s
            share, days = (0.0, DAYS) if self._must_last else (DUE_SHARE, 0)
            with contextlib.suppress(IdentityError, OSError, ray.exceptions.RayError):
                send_renewals(actor, Owner.load(self._folder), share, days)
