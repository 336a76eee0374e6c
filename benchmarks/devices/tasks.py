"""What a rank of a benchmark does: each function builds something, and returns what one round does."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import psutil
import torch

from benchmarks.devices.engine_driver import EngineDriver, build_engine, served_stage
from benchmarks.devices.rank_settings import RankSettings
from sharding.measurement.device import peak_memory as peak_memory_of
from sharding.measurement.device import synchronize
from sharding.model.stage import build_stage
from sharding.optimizers.exact_products import orthogonalized
from sharding.plan.flops import BACKWARD_COST, forward_flops
from sharding.zero.heap import trim_heap

Round = Callable[[], dict[str, Any]]


def held_bytes(settings: RankSettings, rank: int) -> Round:
    """Return the bytes of the parameters and the optimizer state that the rank holds on its device between steps."""
    engine = build_engine(settings, rank)
    batches = EngineDriver(engine, settings)

    def run() -> dict[str, Any]:
        batches.run()
        batches.update()
        held: list[Any] = list(engine._parameters.values())
        held += [one.ds_tensor for one in held if hasattr(one, "ds_tensor")]  # its part with ZeRO 3
        optimizer = getattr(engine._updates.optimizer, "optimizer", engine._updates.optimizer)
        held += [master for group in optimizer.param_groups for master in group["params"]]
        held += [value for state in optimizer.state.values() for value in state.values()]
        storages = [
            one.untyped_storage() for one in held if isinstance(one, torch.Tensor) and one.device.type == engine.device
        ]
        return {"bytes": sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())}

    return run


def kept_activations(settings: RankSettings, rank: int) -> Round:
    """Return the bytes that the process takes for each further microbatch between its forward and backward pass."""
    batches = EngineDriver(build_engine(settings, rank), settings)
    batches.run()
    count = 8

    def run() -> dict[str, Any]:
        batches.keep(0)
        before = own_memory()
        for index in range(count):
            batches.keep(index + 1)
        grown = own_memory() - before
        batches.engine.discard()
        return {"bytes": grown / count}

    return run


def microbatch_speed(settings: RankSettings, rank: int) -> Round:
    """Return the tokens a second of a microbatch, all ranks together."""
    batches = EngineDriver(build_engine(settings, rank), settings)
    batches.run()

    def run() -> dict[str, Any]:
        batches.engine.discard()
        began = time.perf_counter()
        batches.run()
        return {"tokens_per_s": settings.batch * settings.tokens / (time.perf_counter() - began)}

    return run


def stage_speed(settings: RankSettings, rank: int) -> Round:
    """Return tokens a second, MFU and peak memory of a stage's microbatches, without updates."""
    if not settings.fused_attention:
        torch.backends.cuda.enable_flash_sdp(False)
        torch.backends.cuda.enable_mem_efficient_sdp(False)
        torch.backends.cuda.enable_cudnn_sdp(False)
    engine = build_engine(settings, rank)
    batches = EngineDriver(engine, settings)
    peak = engine.peak_flops()
    flops = (1 + BACKWARD_COST) * settings.batch * forward_flops(settings.model, engine.spec.stage, settings.tokens)
    batches.run()
    count = 8 if settings.local.device == "cuda" else 1

    def run() -> dict[str, Any]:
        engine.discard()
        synchronize(engine.device)
        began = time.perf_counter()
        for index in range(count):
            batches.run(index)
        synchronize(engine.device)
        seconds = (time.perf_counter() - began) / count
        return {
            "tokens_per_s": settings.batch * settings.tokens / seconds,
            "mfu": flops / seconds / peak,
            "peak_memory_gb": engine.peak_memory() / 1e9,
        }

    return run


def difference_to_fp32(settings: RankSettings, rank: int) -> Round:
    """Return the norm of the difference between the gradients in the model's type and in fp32, over that in fp32."""
    gradients = []
    for dtype in (settings.model.dtype, "fp32"):
        given = replace(settings, model=replace(settings.model, dtype=dtype))
        batches = EngineDriver(build_engine(given, rank), given)
        batches.run()
        gradients.append(batches.engine.export_gradient())
    own, exact = gradients
    error = float(np.linalg.norm(own - exact) / np.linalg.norm(exact))
    return lambda: {"error": error}


def peak_memory(settings: RankSettings, rank: int) -> Round:
    """Return the most memory that two steps take without room to spare, less what the imports have taken."""
    from sharding.engine.process_group import import_deepspeed

    import_deepspeed("cpu")
    torch.set_num_threads(settings.local.threads)
    torch.mm(torch.ones(64, 64), torch.ones(64, 64))
    after_imports = psutil.Process().memory_info().rss

    def run() -> dict[str, Any]:
        batches = EngineDriver(build_engine(settings, rank, memory_share=0.0), settings)
        for _ in range(2):
            batches.run_together(settings.in_flight)
            batches.update()
        return {"bytes": peak_memory_of("cpu") - after_imports}

    return run


def pretended_step(settings: RankSettings, rank: int) -> Round:
    """Return what a pretended GPU holds at most, what crosses its bus at a commit, and what the host holds."""
    from benchmarks.devices.pretended_gpu import pretend
    from sharding.engine.process_group import import_deepspeed

    gpu = pretend()
    import_deepspeed("cuda")
    torch.mm(torch.ones(64, 64), torch.ones(64, 64))
    after_imports = psutil.Process().memory_info().rss

    def run() -> dict[str, Any]:
        batches = EngineDriver(build_engine(settings, rank), settings)
        for _ in range(2):
            batches.run_together(settings.in_flight)
            with gpu.counting() as counts:
                batches.update()
        trim_heap(batches.engine.parameters_count)  # of tensors that a real card would have had
        host = psutil.Process().memory_info().rss - after_imports - gpu.used_bytes
        return {"peak": gpu.peak_bytes, "copied": counts.copied_bytes, "host": host}

    return run


def own_memory() -> int:
    """Return the bytes that only this process has (USS)."""
    return int(psutil.Process().memory_full_info().uss)


def shard_overhead(settings: RankSettings, rank: int) -> Round:
    """Return the processor time of a ShardActor's microbatch over that of the same stage in plain torch."""
    from benchmarks.devices.plain_stage import PlainStage, ShardCalls

    shard = ShardCalls(settings)
    plain = PlainStage(build_stage(settings.model, served_stage(settings), 1, shard.device), settings)
    for one in (shard, plain):
        one.run()

    def run() -> dict[str, Any]:
        seconds = []
        for one in (plain, shard):
            began = time.perf_counter() if settings.local.device == "cuda" else time.process_time()
            one.run()
            ended = time.perf_counter() if settings.local.device == "cuda" else time.process_time()
            seconds.append(ended - began)
        return {"ratio": seconds[1] / seconds[0]}

    return run


def updated_parameters(settings: RankSettings, rank: int) -> Round:
    """Return the file with parameters after some updates of each optimizer, which do not depend on matrix products."""
    from benchmarks.devices.equal_bits import write_updates

    return lambda: {"file": write_updates(settings.rendezvous)}


def proof(settings: RankSettings, rank: int) -> Round:
    """Return what `gpu_proof` compares."""
    from benchmarks.devices.proof_results import results

    return lambda: results(settings, rank)


def exchange_contest(settings: RankSettings, rank: int) -> Round:
    """Return the seconds of a step of each contender of `between_ranks`."""
    from benchmarks.devices.exchange_contest import contest

    return contest(settings, rank)


def exchange_counts(settings: RankSettings, rank: int) -> Round:
    """Return the collective calls of a step of each layout of `between_ranks`."""
    from benchmarks.devices.exchange_contest import counts

    return lambda: counts(settings, rank)


def muon_speed(settings: RankSettings, rank: int) -> Round:
    """Return the seconds in which Muon orthogonalises a billion parameters in matrices of the feed-forward."""
    device = settings.local.device
    matrix = torch.randn(settings.model.hidden_size, settings.model.intermediate_size).to(device)

    def run() -> dict[str, Any]:
        synchronize(device)
        began = time.perf_counter()
        orthogonalized(matrix)
        synchronize(device)
        return {"seconds": (time.perf_counter() - began) * 1e9 / matrix.numel()}

    return run
