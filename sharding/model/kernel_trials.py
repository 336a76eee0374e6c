"""Compiles a stage's kernels on samples of their real size, and compares them with the eager ones.

As a program, it fills torch's cache of compiled code for another process: its arguments are the `KernelShapes` as
JSON, and the index of the device. It ends when its standard input is closed.
"""

from __future__ import annotations

import json
import math
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.config import ModelConfig
from sharding.dtypes import DTYPES
from sharding.model.fusions import Fusions
from sharding.model.kernel_cache import add_kernels
from sharding.parallel import fp8
from sharding.parallel.group import TensorParallelGroup
from sharding.plan import loss_chunks
from sharding.plan.partition import StageSpec
from sharding.plan.tensor_split import kv_heads_of

TOLERANCES = {"fp32": 1e-4, "bf16": 2e-2}
"""The relative distance of two results that rounding explains."""
DISTINCT_ROWS = 13
"""Samples repeat this many random rows, so that the host need not draw millions of values."""
CALLS = 5
REPEATS = 3
"""A kernel's time is that of the fastest of this many series of `CALLS` calls."""
DEADLINE_S = 900.0
"""The program ends after this time. Compiling takes about a minute on one core."""
DONE = "The kernels are compiled."
"""The program's last line if it has succeeded."""

Sample = tuple[Any, ...]
"""The arguments of a kernel."""


@dataclass(frozen=True)
class KernelShapes:
    """The sizes and settings that decide which graphs one shard compiles."""

    device: str
    dtype: str
    threads: int
    tokens: int
    hidden_size: int
    columns: int
    heads: int
    kv_heads: int
    head_size: int
    has_head_norms: bool
    eps: float
    vocab_size: int
    """0 unless this shard computes a loss in chunks, from all logits."""
    z_loss: float
    has_blocks: bool = True
    """Whether the blocks are the built-in ones. Of other models, only the loss and casts have kernels."""
    has_fp8_products: bool = False

    @classmethod
    def of(
        cls, model: ModelConfig, stage: StageSpec, group: TensorParallelGroup, tokens: int, z_loss: float, device: str
    ) -> KernelShapes:
        """Return the shapes of a rank whose microbatches have this many tokens, and which computes in `model.dtype`."""
        has_blocks = not (model.generic or model.block)
        heads = group.share(model.num_heads) if has_blocks else range(0)
        has_chunks = stage.head and group.size == 1 and tokens * model.vocab_size > loss_chunks.FEW_LOGITS
        return cls(
            device=device,
            dtype=model.dtype,
            threads=torch.get_num_threads(),
            tokens=max(2, tokens),  # torch would take a size of 1 for a constant
            hidden_size=model.hidden_size,
            columns=len(group.share(model.intermediate_size)) if has_blocks else 0,
            heads=len(heads),
            kv_heads=len(kv_heads_of(heads, model)) if has_blocks else 0,
            head_size=model.head_size if has_blocks else 0,
            has_head_norms=model.family == "qwen3",
            eps=model.norm_eps,
            vocab_size=model.vocab_size if has_chunks else 0,
            z_loss=z_loss,
            has_blocks=has_blocks,
        )

    @property
    def torch_dtype(self) -> torch.dtype:
        """The type that the shard computes with."""
        dtype: torch.dtype = getattr(torch, DTYPES[self.dtype].torch_name)
        return dtype

    def samples(self) -> Iterator[tuple[str, Sample]]:
        """Yield the name of each of the `Kernels` that the shard calls, with its arguments; some come twice."""
        generator = torch.Generator().manual_seed(0)
        dtype = self.torch_dtype

        def rows(count: int, *shape: int, dtype: torch.dtype = dtype) -> Tensor:
            distinct = torch.randn(DISTINCT_ROWS, *shape, generator=generator).to(self.device, dtype)
            return distinct[torch.arange(count, device=self.device) % DISTINCT_ROWS]

        def activation(*shape: int) -> Tensor:
            return rows(self.tokens, *shape)[None].requires_grad_()

        def weight(size: int) -> Tensor:
            return rows(size).requires_grad_()

        if self.has_blocks:
            yield "norm", (activation(self.hidden_size), weight(self.hidden_size), self.eps)
            angles_TH = rows(self.tokens, self.head_size // 2, dtype=torch.float32).repeat(1, 2)
            for heads in dict.fromkeys((self.heads, self.kv_heads)):
                x_BTNH = activation(heads, self.head_size)
                if self.has_head_norms:
                    yield (
                        "normed_rotation",
                        (x_BTNH, weight(self.head_size), self.eps, angles_TH.cos(), angles_TH.sin()),
                    )
                else:
                    yield "rotation", (x_BTNH, angles_TH.cos(), angles_TH.sin())
            yield "swiglu", (activation(self.columns), activation(self.columns))
        if self.has_fp8_products:
            # Inductor chooses its tiles by these sizes. They are rounded up to multiples of FP8's, at least two.
            sizes = [max(2, -(-size // fp8.MULTIPLE)) * fp8.MULTIPLE for size in (self.tokens, self.hidden_size)]
            for fp8_type in dict.fromkeys(fp8.factor_types()):
                yield "fp8_cast", (rows(*sizes), fp8_type)
        if self.vocab_size:
            chunk = max(2, loss_chunks.chunk_tokens(self.tokens, self.vocab_size, self.hidden_size))
            index_n1 = torch.arange(chunk, device=self.device)[:, None] % self.vocab_size
            yield "loss", (rows(chunk, self.vocab_size), index_n1, (index_n1 > 0).float(), self.z_loss)


def results_of(kernel: Callable[..., Any], sample: Sample) -> tuple[Tensor, ...]:
    """Return a kernel's output, and its gradients for all arguments that want one."""
    with torch.enable_grad():
        y = kernel(*sample)
    if isinstance(y, tuple):
        return y
    wanted = [argument for argument in sample if isinstance(argument, Tensor) and argument.requires_grad]
    return y.detach(), *torch.autograd.grad(y, wanted, sample[0].detach())


def largest_distance(eager: Callable[..., Any], compiled: Callable[..., Any], sample: Sample) -> float:
    """Return the largest relative distance between the results of two kernels; infinite if one is no number."""
    distances = []
    for expected, actual in zip(results_of(eager, sample), results_of(compiled, sample), strict=True):
        if expected.element_size() == 1:  # FP8 has no arithmetic
            expected = expected.bfloat16()
            actual = actual.bfloat16()
        size, distance = (
            torch.linalg.vector_norm(tensor, dtype=torch.float32) for tensor in (expected, actual - expected)
        )
        distances.append(float(distance / size.clamp(min=torch.finfo(torch.float32).tiny)))
    return max(distances) if all(map(math.isfinite, distances)) else math.inf


def seconds_of(kernel: Callable[..., Any], sample: Sample) -> float:
    """Return how long a kernel takes, forward and backward, with the time to launch it."""
    device = accelerator(sample[0].device)
    fastest = math.inf
    for _ in range(REPEATS):
        device.synchronize()
        began = time.perf_counter()
        for _ in range(CALLS):
            results_of(kernel, sample)
        device.synchronize()
        fastest = min(fastest, time.perf_counter() - began)
    return fastest / CALLS


def _end_with_parent() -> None:
    """Kill this process and its compilers when standard input closes, or at the deadline. They form one group."""
    if not select.select([sys.stdin], [], [], DEADLINE_S)[0]:
        sys.stdout.write(f"\nit took more than {DEADLINE_S:.0f} s\n")
        sys.stdout.flush()
    os.killpg(os.getpid(), signal.SIGKILL)


def main(shapes_json: str, device_index: str, *taken: str) -> None:
    """Compile all kernels that the files `taken` lack, at the lowest priority.

    The last line of the output is `DONE`, or says what has failed.
    """
    threading.Thread(target=_end_with_parent, daemon=True).start()
    os.nice(19)
    shapes = KernelShapes(**json.loads(shapes_json))
    outcome = DONE
    try:
        torch.set_num_threads(shapes.threads)
        accelerator(shapes.device).select(int(device_index))
        add_kernels(taken)
        fusions = Fusions()
        for name, sample in shapes.samples():
            results_of(getattr(fusions, name), sample)
    except Exception as error:  # compilers raise anything, and the parent trains all the same
        outcome = first_line(error)
    sys.stdout.write(f"\n{outcome}\n")
    sys.stdout.flush()
    os._exit(0)  # nothing may print after that line


def first_line(error: BaseException) -> str:
    """Return the beginning of what a compiler has raised."""
    cause = getattr(error, "inner_exception", error)
    line = str(cause).strip().partition("\n")[0]
    return f"{type(cause).__name__}: {line}"[:200]


if __name__ == "__main__":
    main(*sys.argv[1:])
