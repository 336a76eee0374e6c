"""Decides whether a shard starts as a fork of a process that has imported torch, where its cluster offers that."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from actors.interface.spec import ParticipantSpec

FORKS_SHARDS = "TESSERA_FORKS_SHARDS"
"""Such a cluster sets this variable to `NAME=VALUE`, the variable with which a shard asks for a fork."""
HUGE_PAGES = "THP_MEM_ALLOC_ENABLE"
"""With this variable, torch takes huge pages for large tensors, which saves page faults."""


def shard_runtime_env(spec: ParticipantSpec) -> dict[str, dict[str, str]] | None:
    """Return Ray's runtime environment for a shard. One that compiles, serves or has a GPU loads torch differently."""
    name, _, value = os.environ.get(FORKS_SHARDS, "").partition("=")
    if not name or spec.needs.gpus or spec.local.compile or spec.serve.only:
        return None
    return {"env_vars": {name: value}}
