"""Lets the local ranks wait for each other after work whose time follows the stage's size.

A collective call has a short deadline, so that a deadlock between the GPUs is found soon. It must not include the
time by which one rank reads its weights later than the others.
"""

from __future__ import annotations

from datetime import timedelta

import torch.distributed as dist

from sharding.engine.process_group import COLLECTIVE_TIMEOUT

_PARAMETERS_PER_S = 250e3
"""A rank gets a further second for this many parameters, as from a network file system that gives it 1 MB/s."""


def wait_for_ranks(parameters: int) -> None:
    """Return when all local ranks of a stage with this many parameters have called it as often as this one."""
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return
    store = dist.distributed_c10d._get_default_store()
    call_number = store.add(f"waits/{dist.get_rank()}", 1)
    store.set(f"arrived/{call_number}/{dist.get_rank()}", "")
    timeout = COLLECTIVE_TIMEOUT + timedelta(seconds=parameters / _PARAMETERS_PER_S)
    store.wait([f"arrived/{call_number}/{rank}" for rank in range(dist.get_world_size())], timeout)
