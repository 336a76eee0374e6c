"""A `HeadStore` in the key-value store of Ray's head."""

from __future__ import annotations

from collections.abc import Awaitable

import ray

from actors.interface.node_loss import LEASE_S
from actors.interface.spec import NAMESPACE, ParticipantSpec

_NAMESPACE = NAMESPACE.encode()


class RayHeadStore:
    """Stores the values of one launch. A later run with this id has another `authority`, a restart another timeline."""

    def __init__(self, spec: ParticipantSpec, authority: str) -> None:
        self._head = ray._private.worker.global_worker.gcs_client
        self._prefix = f"{_run_prefix(spec.run_id, authority)}{spec.checkpoint.first_timeline}/{spec.config_hash}/"

    def _key(self, number: int) -> bytes:
        return f"{self._prefix}{number}".encode()

    async def add(self, number: int, value: bytes) -> None:
        """Store a value, unless that number has one."""
        await _answer(self._head.async_internal_kv_put(self._key(number), value, False, _NAMESPACE, LEASE_S))

    async def numbers(self) -> list[int]:
        """Return the numbers that have a value."""
        keys: list[bytes] = await _answer(self._head.async_internal_kv_keys(self._prefix.encode(), _NAMESPACE, LEASE_S))
        return [int(key.decode().removeprefix(self._prefix)) for key in keys]

    async def get(self, number: int) -> bytes | None:
        """Return a value; None if it has been deleted."""
        value: bytes | None = await _answer(self._head.async_internal_kv_get(self._key(number), _NAMESPACE, LEASE_S))
        return value

    async def delete(self, number: int) -> None:
        """Delete a value."""
        await _answer(self._head.async_internal_kv_del(self._key(number), False, _NAMESPACE, LEASE_S))


def delete_decisions(run_id: str, authority: str) -> None:
    """Delete the values of all launches of a run. A participant that still lives could then fork it. Raises
    RayError.
    """
    head = ray._private.worker.global_worker.gcs_client
    head.internal_kv_del(_run_prefix(run_id, authority).encode(), True, _NAMESPACE, timeout=LEASE_S)


def _run_prefix(run_id: str, authority: str) -> str:
    return f"{run_id}/decisions/{authority}/"


async def _answer[T](call: Awaitable[T]) -> T:
    try:
        return await call
    except ray.exceptions.RayError as error:
        raise ConnectionError(str(error)) from error
