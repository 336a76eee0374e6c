"""Lets `tessera.testing` train inside the process of a user's test, and leaves that process as it was.

torch and DeepSpeed change global state: environment variables, random generators, the process group and module
attributes. `borrowed_process` saves all of it before the training, and restores it afterwards.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Iterator, MutableMapping
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from sharding.engine.process_group import keep_compiler_out_of_optimizers
from sharding.engine.rank_variables import set_rank_variables
from tessera.errors import ConfigError

THREADS_END_S = 2.0
"""How long to wait for the training's threads to end. One that a user's own code has started may outlive this."""
DEEPSPEED_GLOBALS = (
    ("deepspeed.accelerator.real_accelerator", "ds_accelerator"),
    ("deepspeed.utils.groups", "_WORLD_GROUP"),
    ("deepspeed.comm.comm", "cdb"),
    ("deepspeed.runtime.engine", "is_deepcompile_supported"),
)
"""The (module, attribute) pairs that `sharding.engine.process_group` and `deepspeed.initialize` set."""

_in_use = threading.Lock()


@contextlib.contextmanager
def borrowed_process() -> Iterator[None]:
    """Set this process up as a single seeded rank, and restore its global state on exit. Raises ConfigError."""
    if dist.is_initialized() and dist.get_world_size() > 1:
        raise ConfigError("tessera.testing cannot work in a process that is one of several ranks of torch.distributed.")
    if not _in_use.acquire(blocking=False):
        raise ConfigError("tessera.testing runs one training at a time in a process, and another one is under way.")
    with contextlib.ExitStack() as stack:
        stack.callback(_in_use.release)
        stack.callback(_wait_for_threads, set(threading.enumerate()))
        stack.callback(_restore, os.environ, dict(os.environ))
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        stack.callback(torch.set_rng_state, torch.get_rng_state())
        stack.callback(torch.set_num_threads, torch.get_num_threads())
        stack.callback(torch.set_default_dtype, torch.get_default_dtype())
        stack.enter_context(_restored_libraries())
        stack.enter_context(torch.enable_grad())
        set_rank_variables(rank=0, local_rank=0, world_size=1)
        torch.set_default_dtype(torch.float32)
        # Seed all generators, so that custom code draws the same numbers whatever the test has drawn before.
        random.seed(0)
        np.random.seed(0)
        torch.default_generator.manual_seed(0)
        yield


@contextlib.contextmanager
def _restored_libraries() -> Iterator[None]:
    """Restore the globals of torch and DeepSpeed on exit, and destroy a process group that was created meanwhile."""
    had_group = dist.is_initialized()
    hook = sys.excepthook  # torch.distributed wraps it
    logger = logging.getLogger("DeepSpeed")
    level = logger.level
    # `keep_compiler_out_of_optimizers` sets attributes on these wrapped methods of torch's optimizers.
    methods = [value.__wrapped__ for value in vars(torch.optim.Optimizer).values() if hasattr(value, "__wrapped__")]
    attributes = [dict(vars(method)) for method in methods]
    saved_globals = {(module, name): getattr(sys.modules.get(module), name, None) for module, name in DEEPSPEED_GLOBALS}
    try:
        keep_compiler_out_of_optimizers()
        yield
    finally:
        if dist.is_initialized() and not had_group:
            dist.destroy_process_group()
        for (module, name), value in saved_globals.items():
            # If DeepSpeed was first imported meanwhile, the saved value is None. Do not replace a function by that.
            if module in sys.modules and (value is not None or not callable(getattr(sys.modules[module], name, None))):
                setattr(sys.modules[module], name, value)
        for method, before in zip(methods, attributes, strict=True):
            _restore(vars(method), before)
        logger.setLevel(level)
        sys.excepthook = hook


def _restore(mapping: MutableMapping[str, Any], before: dict[str, Any]) -> None:
    for key in mapping.keys() - before.keys():
        del mapping[key]
    mapping.update(before)


def _wait_for_threads(before: set[threading.Thread]) -> None:
    """Wait up to THREADS_END_S for the threads that are not in `before` to end."""
    if set(threading.enumerate()) - before:
        gc.collect()  # a pool of threads ends when its participant is freed
    deadline = time.monotonic() + THREADS_END_S
    for thread in set(threading.enumerate()) - before:
        with contextlib.suppress(RuntimeError):  # a thread of a native library cannot be joined
            thread.join(max(0.0, deadline - time.monotonic()))
