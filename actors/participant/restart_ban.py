"""A note at Ray's head that this actor must not take part again if its process dies.

A participant whose disk refuses its votes may go on voting once the note is stored. No later process then reads the
outdated votes on that disk, so to Paxos the death of this process is that of its node.
"""

from __future__ import annotations

import logging
from collections.abc import Collection

import ray

from actors.interface.spec import NAMESPACE

log = logging.getLogger("tessera.participant")
BAN_TIMEOUT_S = 1.0
"""The event loop waits for the head, so this has to be shorter than the time after which peers miss the process."""
LOOKUP_TIMEOUT_S = 30.0
_PREFIX = "banned-restart/"


def ban_restart() -> bool:
    """Store the note, and return whether the head has confirmed that."""
    head = ray._private.worker.global_worker.gcs_client
    try:
        head.internal_kv_put(_key(), b"1", True, NAMESPACE.encode(), timeout=BAN_TIMEOUT_S)
    except ray.exceptions.RayError as error:
        log.warning("Ray's head does not answer: %s", error)
        return False
    return True


def is_restart_banned() -> bool:
    """Whether an earlier process of this actor has stored the note. Raises RayError."""
    head = ray._private.worker.global_worker.gcs_client
    return bool(head.internal_kv_exists(_key(), NAMESPACE.encode(), timeout=LOOKUP_TIMEOUT_S))


def delete_bans(actor_ids: Collection[str]) -> None:
    """Delete the notes of actors that Ray will never restart. Raises RayError."""
    head = ray._private.worker.global_worker.gcs_client
    for key in head.internal_kv_keys(_PREFIX.encode(), NAMESPACE.encode(), timeout=LOOKUP_TIMEOUT_S):
        if key.decode().removeprefix(_PREFIX) in actor_ids:
            head.internal_kv_del(key, False, NAMESPACE.encode(), timeout=LOOKUP_TIMEOUT_S)


def _key() -> bytes:
    return f"{_PREFIX}{ray.get_runtime_context().get_actor_id()}".encode()
