"""Decides whether a shard starts as a fork of a process that has imported torch, where its cluster offers that."""

from __future__ import annotations

import os
import platform
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from actors.interface.spec import ParticipantSpec

FORKS_SHARDS = "TESSERA_FORKS_SHARDS"
"""Such a cluster sets this variable to `NAME=VALUE`, the variable with which a shard asks for a fork."""
HUGE_PAGES = "THP_MEM_ALLOC_ENABLE"
"""With this variable, torch takes huge pages for large tensors, which saves page faults."""


def huge_page_environment() -> dict[str, str]:
    """Return the variable with which a new process keeps its tensors in huge pages.

    From version 2.35 on, glibc can do that for the whole heap. A small stage then computes about 5 % faster than with
    torch's variable, which covers only tensors of 2 MiB or more, and fragments the heap by aligning all of them.
    """
    library, version = platform.libc_ver()
    if library == "glibc" and tuple(map(int, version.split(".")[:2])) >= (2, 35):
        return {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
    return {HUGE_PAGES: "1"}


def may_fork(spec: ParticipantSpec) -> bool:
    """Whether a participant's shards can be forks. One that compiles, serves or has a GPU loads torch differently."""
    return spec.trains and not spec.needs.gpus and spec.local.compile is not True


def shard_runtime_env() -> dict[str, dict[str, str]] | None:
    """Return Ray's runtime environment for a shard that asks for a fork; None if this node offers none."""
    name, _, value = os.environ.get(FORKS_SHARDS, "").partition("=")
    return {"env_vars": {name: value}} if name else None
