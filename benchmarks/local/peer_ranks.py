"""One rank of transformers' tensor or expert parallelism, or of DeepSpeed's Ulysses, set up as their manuals advise.

Legend: M microbatches, B rows, T tokens.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from transformers.distributed import DistributedConfig

from benchmarks.local import cases
from benchmarks.local.plain_loop import decay_groups
from benchmarks.local.workloads import Workload
from sharding.engine.process_group import import_deepspeed, join_group

RANKS = 2


def _fused_adamw(groups: list[dict[str, Any]]) -> torch.optim.AdamW:
    return torch.optim.AdamW(groups, cases.LR, cases.BETAS, cases.EPS, fused=True)


def _mean_over_ranks(value: float) -> float:
    total = torch.tensor(value, dtype=torch.float64)
    dist.all_reduce(total)
    return float(total) / RANKS


class TransformersRank:
    """`from_pretrained` with a `DistributedConfig`, trained as transformers' Trainer would.

    Args:
        source: the model's folder.
        workload: the size of the steps.
        variant: the arguments of `DistributedConfig`, and for a mixture `experts_implementation`.
        rank: 0 or 1.
        rendezvous: the path of a file store.
    """

    def __init__(self, source: Path, workload: Workload, variant: dict[str, Any], rank: int, rendezvous: str) -> None:
        join_group(rank, RANKS, rendezvous, "cpu")
        split = dict(variant)
        experts = split.pop("experts_implementation", None)
        self._model: Any = transformers.AutoModelForCausalLM.from_pretrained(
            source, dtype=torch.float32, distributed_config=DistributedConfig(**split), experts_implementation=experts
        ).train()
        self._rank = rank
        self._has_fsdp = "fsdp_size" in split
        # A fused kernel and a norm take the tensors of one device mesh at a time.
        self._by_mesh: dict[Any, list[nn.Parameter]] = defaultdict(list)
        for parameter in self._model.parameters():
            self._by_mesh[getattr(parameter, "device_mesh", None)].append(parameter)
        self._optimizer = _fused_adamw([group for held in self._by_mesh.values() for group in decay_groups(held)])

    def step(self, samples_MBT: Tensor) -> tuple[float, float]:
        """See `EngineRank.step`."""
        if self._has_fsdp:
            samples_MBT = samples_MBT.chunk(RANKS, 1)[self._rank]
            self._model.set_reshard_after_forward(False)
        total = 0.0
        for index, rows_BT in enumerate(samples_MBT):
            if self._has_fsdp:  # as Tessera does with enough memory, it exchanges weights and gradients once a step
                is_last = index == len(samples_MBT) - 1
                self._model.set_requires_gradient_sync(is_last)
                self._model.set_reshard_after_backward(is_last)
            labels_BT = rows_BT[:, 1:].contiguous()
            output = self._model(input_ids=rows_BT[:, :-1], labels=labels_BT, shift_labels=labels_BT, use_cache=False)
            (output.loss / len(samples_MBT)).backward()
            total += output.loss.item() / len(samples_MBT)
        norm = self._clip()
        self._optimizer.step()
        self._optimizer.zero_grad()
        return _mean_over_ranks(total), norm

    def _clip(self) -> float:
        norms = []
        for held in self._by_mesh.values():
            norm = nn.utils.get_total_norm([parameter.grad for parameter in held if parameter.grad is not None])
            norms.append(norm.full_tensor() if isinstance(norm, DTensor) else norm)
        total = torch.linalg.vector_norm(torch.stack(norms))
        for held in self._by_mesh.values():
            nn.utils.clip_grads_with_norm_(held, cases.MAX_GRAD_NORM, total)
        return float(total)


class UlyssesRank:
    """DeepSpeed's engine with `UlyssesSPAttentionHF`. The `variant` has its `zero_stage`."""

    def __init__(self, source: Path, workload: Workload, variant: dict[str, Any], rank: int, rendezvous: str) -> None:
        deepspeed = import_deepspeed("cpu")
        from deepspeed.runtime.sequence_parallel.ulysses_sp import UlyssesSPAttentionHF

        join_group(rank, RANKS, rendezvous, "cpu")
        deepspeed.init_distributed("gloo", dist_init_required=False)
        model = transformers.AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32).train()
        mpu = UlyssesSPAttentionHF.register_with_transformers(model, "sdpa", RANKS, workload.rows)
        config = {
            "train_micro_batch_size_per_gpu": workload.rows,
            "gradient_accumulation_steps": workload.microbatches,
            "gradient_clipping": cases.MAX_GRAD_NORM,
            "sequence_parallel_size": RANKS,
            "zero_optimization": {"stage": variant["zero_stage"], "reduce_bucket_size": model.num_parameters()},
        }
        optimizer = _fused_adamw(decay_groups(model.parameters()))
        self._engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config, mpu=mpu)[0]
        self._rank = rank

    def step(self, samples_MBT: Tensor) -> tuple[float, float]:
        """See `EngineRank.step`. Each rank cuts out its own tokens, which spares it the data loader's exchange."""
        total = 0.0
        for rows_BT in samples_MBT:
            whole = rows_BT[:, :-1], rows_BT[:, 1:], torch.arange(rows_BT.shape[1] - 1).expand(len(rows_BT), -1)
            ids, labels, positions = (values.chunk(RANKS, 1)[self._rank].contiguous() for values in whole)
            given = {"input_ids": ids, "position_ids": positions, "labels": labels, "shift_labels": labels}
            loss = self._engine(**given, use_cache=False).loss
            self._engine.backward(loss / RANKS)  # the engine adds the gradients of the ranks, which have equal shares
            self._engine.step()
            total += loss.item() / len(samples_MBT)
        return _mean_over_ranks(total), float(self._engine.get_global_grad_norm() or 0.0)
