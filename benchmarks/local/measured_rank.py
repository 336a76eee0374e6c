"""What the processes of `peers.py` and `memory.py` do: write a model, and take measured steps."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

import torch
import torch.distributed as dist
import transformers
from torch import Tensor

from benchmarks.local.comparison import PLAIN_RECIPE, WHOLE_MODEL
from benchmarks.local.engine_rank import EngineRank
from benchmarks.local.workloads import Workload
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from sharding.measurement.device import peak_memory
from sharding.optimizers.host_kernels import prepare_updates
from sharding.zero.heap import keep_heap, return_freed_memory


class SteppingRank(Protocol):
    """A rank of Tessera or of a peer."""

    def step(self, samples_MBT: Tensor) -> tuple[float, float]:
        """See `EngineRank.step`."""


class ModelWriter:
    """Writes models, and resolves their run configs."""

    def __init__(self, rank: int, rendezvous: str) -> None:
        torch.set_num_threads(1)  # on a busy machine, further threads would only wait for each other
        transformers.logging.disable_progress_bar()

    def config(self, workload: Workload, source: Path, *given: str) -> RunConfig:
        """Return the config with these settings. The model is written to `source`, unless it is there."""
        if not source.exists():
            torch.manual_seed(0)
            config = transformers.AutoConfig.for_model(workload.family, **workload.config_values())
            transformers.AutoModelForCausalLM.from_config(config).save_pretrained(source)
        settings = [f"model.pretrained={source}", f"model.implementation={workload.implementation}", "local.device=cpu"]
        settings += [f"train.seq_len={workload.tokens}", f"train.microbatch_size={workload.rows}"]
        settings += [f"train.num_microbatches={workload.microbatches}", "train.steps=1000"]
        if workload.experts:
            settings.append("model.expert_balance=0")  # the peers have no balancing that spans ranks
        return load(None, [*PLAIN_RECIPE, *WHOLE_MODEL, *settings, *given])


class MeasuredRank:
    """Gives the rank that `build` makes of the `arguments` the same tokens as all its competitors get."""

    def __init__(self, workload: Workload, build: Callable[..., SteppingRank], *arguments: Any) -> None:
        torch.set_num_threads(1)
        transformers.logging.disable_progress_bar()
        return_freed_memory()
        self._workload = workload
        self._rank = build(*arguments)
        self._generator = torch.Generator().manual_seed(0)

    def _samples(self) -> Tensor:
        workload = self._workload
        shape = (workload.microbatches, workload.rows, workload.tokens + 1)
        # With few of the ids, the loss falls quickly, so that a wrong update shows in it.
        return torch.randint(3, workload.vocabulary // 4, shape, generator=self._generator)

    def timed_step(self) -> tuple[float, float, float]:
        """Return the loss of the next step, its elapsed time, and this process's processor time."""
        keep_heap()
        if isinstance(self._rank, EngineRank):
            prepare_updates(self._rank.engine.device, self._rank.engine.gradient_length)  # as a cluster's shard does
        samples_MBT = self._samples()
        dist.barrier()
        began = time.perf_counter()
        began_cpu = time.process_time()
        loss, _ = self._rank.step(samples_MBT)
        return loss, time.perf_counter() - began, time.process_time() - began_cpu

    def peak_bytes(self) -> int:
        """Return the most memory that the process has had, after two steps. The second has the optimizer's state."""
        for _ in range(2):
            self._rank.step(self._samples())
        return peak_memory("cpu")
