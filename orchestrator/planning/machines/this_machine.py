"""Measures how fast this machine trains, for participants that run on it."""

from __future__ import annotations

import dataclasses
import json
import sys
import time
from typing import TYPE_CHECKING

from actors.shards.memory_fit import free_memory
from sharding.config import NO_OWN_BLOCK, ModelConfig
from sharding.limits import allowed_cores
from sharding.plan.flops import BACKWARD_COST, forward_flops
from sharding.plan.partition import StageSpec
from sharding.pretrained.published import has_bitsandbytes, is_too_old_for_4_bits

if TYPE_CHECKING:
    import torch

MAX_WIDTH = 1024
"""The FLOP/s of wider models are about the same, and they would take long to measure."""
MEASURED_FLOPS = 2e9
"""The FLOPs of one measurement: a tenth of a second on one core."""
REPEATS = 3
TOLERANCE_4_BITS = 0.03
"""The relative error of a product, which is rounded to bf16."""


def measured_flops(model: ModelConfig, seq_len: int, participants: int) -> float:
    """Return the FLOP/s that each of this many participants reaches on this machine, with one thread each."""
    import torch

    from sharding.model.stage import build_stage

    threads = torch.get_num_threads()
    model = dataclasses.replace(model, pretrained="", lora_rank=0, trained_tokens=[], **NO_OWN_BLOCK)  # as many FLOP/s
    model = dataclasses.replace(model, codec_ends="")
    if model.generic:
        heads = max(1, model.hidden_size // 64)
        model = ModelConfig(
            vocab_size=1, hidden_size=64 * heads, intermediate_size=192 * heads, num_heads=heads, num_kv_heads=heads
        )
    if model.hidden_size > MAX_WIDTH:
        model = dataclasses.replace(model, hidden_size=MAX_WIDTH, num_heads=16, num_kv_heads=8, intermediate_size=2816)
    spec = StageSpec(1, 3, 0, 1, False, False)
    length = min(seq_len, 512)
    flops = (1 + BACKWARD_COST) * forward_flops(model, spec, length)
    sequences = max(1, round(MEASURED_FLOPS / flops))
    stage = build_stage(dataclasses.replace(model, dtype="fp32"), spec, 0)
    x_BTD = torch.randn(sequences, length, model.hidden_size, requires_grad=True)
    seconds = []
    try:
        torch.set_num_threads(1)
        for _ in range(REPEATS):
            began = time.process_time()  # other processes may use the cores, too
            stage(x_BTD).sum().backward()
            seconds.append(time.process_time() - began)
    finally:
        torch.set_num_threads(threads)
    return sequences * flops / min(seconds) * min(1.0, allowed_cores() / participants)


def main(device: str, threads: int) -> None:
    """Print a device's name, its peak FLOP/s, and the free bytes of the machine and of its GPUs, as JSON.

    Then follow whether the device is fast in bf16, and whether it computes correctly with weights in 4 bits.
    """
    import torch

    from sharding.accelerators import accelerator, has_cards
    from sharding.measurement.device import peak_flops

    free = free_memory()
    torch.set_num_threads(max(1, threads))
    kind = accelerator(device)
    if device != "cpu" and (has_cards() if device == "cuda" else kind.count()):
        gpu = kind.properties()
        has_bf16 = gpu.has_bf16 and free.has_bf16
        dtype = torch.bfloat16 if has_bf16 else torch.float32
        peak = peak_flops(device, dtype)
        types = has_bf16, has_bitsandbytes() and multiplies_4_bits(device, dtype)
        # Apple's GPU has no memory of its own, and may use only a part of the machine's.
        found = gpu.name, peak, min(free.machine, gpu.memory_bytes) if device == "mps" else free.machine, free.gpus
    else:
        found = "CPU", peak_flops("cpu", torch.float32), free.machine, ()
        types = False, has_bitsandbytes()
    sys.stdout.write(json.dumps((*found, *types)) + "\n")


def multiplies_4_bits(device: str, dtype: torch.dtype) -> bool:
    """Whether bitsandbytes' fused product and its widening run on a device, and give a CPU's results."""
    import torch

    from sharding.parallel.frozen import QuantizedMatrix
    from sharding.parallel.slices import ParameterSlice
    from sharding.pretrained.stored import MemoryTensor
    from sharding.pretrained.value_types import quantize

    if is_too_old_for_4_bits(device):
        return False
    shape = (128, 128)
    values = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    source = MemoryTensor("NF4", shape, quantize(values.numpy().ravel(), "NF4"))
    weight = torch.from_numpy(source.floats(range(shape[0])))
    row = values[:1]
    try:
        matrix = QuantizedMatrix("NF4", source.pieces(), ParameterSlice(shape, (0, 0), shape), device)
        found = torch.cat([call(row.to(device, dtype)) for call in (matrix.product, matrix.input_gradient)]).cpu()
    except Exception:  # a build without kernels for this card fails in a way of its own
        return False
    wanted = torch.cat([row @ weight.T, row @ weight])
    return bool((found - wanted).norm() < TOLERANCE_4_BITS * wanted.norm())


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
