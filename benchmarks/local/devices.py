"""The memory, the overheads and the estimates of one participant's devices, with the built-in decoder."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import cache
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.devices.equal_bits import INSTRUCTIONS, unequal_share
from benchmarks.devices.large_stages import one_stage, two_stages
from benchmarks.devices.late_loop import loop_lateness
from benchmarks.devices.memory_estimate import LAYOUTS, estimate_error, pretended_gpu
from benchmarks.devices.rank_process import Ranks
from benchmarks.devices.rank_settings import RankSettings
from sharding.config import ModelConfig
from sharding.local_config import LocalConfig

SMALL = ModelConfig(vocab_size=256, hidden_size=512, num_layers=6, num_heads=8, num_kv_heads=4, intermediate_size=1408)
"""Three stages of 6 million parameters."""
PIPELINE = ModelConfig(
    vocab_size=256, hidden_size=256, num_layers=8, num_heads=8, num_kv_heads=4, intermediate_size=704
)
"""The model of `scripts/bench pipeline`."""
WIDE = ModelConfig(vocab_size=256, hidden_size=1024, num_layers=2, num_heads=16, num_kv_heads=8, intermediate_size=2816)
MEMORY = RankSettings(SMALL, stages=3, batch=2, tokens=64)
ROUNDS = 7
"""Interleaved repetitions of a comparison."""


def _local(**values: Any) -> LocalConfig:
    return LocalConfig(device="cpu", **values)


def _held(settings: RankSettings) -> float:
    """Return the most bytes that one rank holds between steps."""
    with Ranks("held_bytes", settings) as ranks:
        return float(max(answer["bytes"] for answer in ranks.round()))


def zero3_bytes_per_rank_ratio() -> float:
    """State of a rank with ZeRO 3 over that with ZeRO 0, both with two data parallel ranks."""
    whole, split = (replace(MEMORY, local=_local(data_parallel=2, zero_stage=zero)) for zero in (0, 3))
    return _held(split) / _held(whole)


def tp2_bytes_per_rank_ratio() -> float:
    """State of a rank with two tensor parallel ranks over that of a single rank."""
    return _held(replace(MEMORY, local=_local(tensor_parallel=2))) / _held(MEMORY)


def activation_checkpointing_ratio() -> float:
    """Memory for a microbatch between its passes, with activation checkpointing over without."""
    kept = []
    for checkpointing in (True, False):
        settings = RankSettings(SMALL, stages=3, local=_local(activation_checkpointing=checkpointing))
        with Ranks("kept_activations", settings) as ranks:
            kept.append(float(ranks.round()[0]["bytes"]))
    return kept[0] / kept[1]


def _split_over_one(model: ModelConfig) -> float:
    """Return the speed of two tensor parallel ranks with a thread each over that of one rank with two threads."""
    one, split = (RankSettings(model, local=local) for local in (_local(threads=2), _local(tensor_parallel=2)))
    with ExitStack() as stack:
        ranks = [stack.enter_context(Ranks("microbatch_speed", settings)) for settings in (split, one)]
        speeds = [[float(each.round()[0]["tokens_per_s"]) for each in ranks] for _ in range(ROUNDS)]
    return median(split / one for split, one in speeds)


def tp2_vs_one_process() -> float:
    """That ratio for the model of `scripts/bench pipeline`."""
    return _split_over_one(PIPELINE)


def tp2_vs_one_process_width_1024() -> float:
    """That ratio for layers of width 1024."""
    return _split_over_one(WIDE)


def shard_overhead() -> float:
    """Processor time of a ShardActor's microbatch over that of the same stage in plain torch."""
    with Ranks("shard_overhead", RankSettings(SMALL, stages=3)) as ranks:
        return median(float(ranks.round()[0]["ratio"]) for _ in range(3 * ROUNDS))


def memory_estimate_error() -> float:
    """Largest relative error of the memory estimate over five layouts above 500 MB."""
    return max(estimate_error(local) for local in LAYOUTS)


def host_s_per_step_per_billion() -> float:
    """Seconds of a step in which the only replica of a stage neither computes nor optimises, for 10^9 parameters."""
    return one_stage(1).host_s / one_stage(1).parameters * 1e9


def host_s_per_step_per_billion_2_replicas() -> float:
    """The same of two replicas that average over loopback."""
    return one_stage(2).host_s / one_stage(2).parameters * 1e9


def peak_device_bytes_per_parameter() -> float:
    """Most memory of a pretended GPU, in bf16 with AdamW."""
    return pretended_gpu()["peak"]


def copied_bytes_per_parameter() -> float:
    """Bytes between it and the host in a step of a stage's only replica, the hash included."""
    return pretended_gpu()["copied"]


def device_memory_estimate_error() -> float:
    """Largest relative error of the estimate for a pretended GPU, with and without offload."""
    return max(abs(one["peak_estimate"] / one["peak"] - 1) for one in (pretended_gpu(), pretended_gpu("cpu")))


def host_memory_estimate_error() -> float:
    """The same for the machine's memory: of all processes of three runs, and beside a pretended GPU with offload."""
    errors = [one.estimate_error for one in (one_stage(1), one_stage(2), two_stages())]
    return max(map(abs, [*errors, pretended_gpu("cpu")["host_estimate"] / pretended_gpu("cpu")["host"] - 1]))


def large_stage_step_ratio() -> float:
    """A step of two stages of 85 million parameters with two replicas each, over one of `tessera reference`."""
    return two_stages().step_s / two_stages("reference").step_s


def large_stage_shard_bytes_per_parameter() -> float:
    """Most memory of a shard's process in that run, with its imports and what it shares."""
    return max(most for most, _ in two_stages().shards.values()) / two_stages().parameters


def large_stage_spilled_bytes() -> float:
    """Bytes of Ray's objects on the disk in that run."""
    return two_stages().spilled


def loop_late_ms_max() -> float:
    """Longest delay of the control process's event loop while states are donated, averaged and hashed."""
    return loop_lateness().longest_ms


def loop_late_share() -> float:
    """Share of the time in which that event loop was late by more than 50 ms."""
    return loop_lateness().share


@cache
def unequal_elements_share() -> float:
    """Share of the parameters that an update leaves with other bits on another processor."""
    with ExitStack() as stack:
        sets = [{"ATEN_CPU_CAPABILITY": instructions} for instructions in INSTRUCTIONS]
        ranks = [stack.enter_context(Ranks("updated_parameters", MEMORY, environment)) for environment in sets]
        return unequal_share([str(each.round()[0]["file"]) for each in ranks])


def repair_bytes_per_parameter() -> float:
    """Bytes that replicas on unlike processors have to exchange after an update, to be equal again."""
    return 4 * unequal_elements_share()


def generic_ops_8_requests_ratio() -> float:
    """Operations of a pass for eight requests to Gemma over those for one."""
    from benchmarks.devices import host_work  # imports transformers

    return host_work.generic_ops_8_requests_ratio()


def expert_bytes_per_weight() -> float:
    """See `host_work`."""
    from benchmarks.devices import host_work

    return host_work.expert_bytes_per_weight()


def expert_host_ms_ratio() -> float:
    """The host's time for a layer with 128 experts in groups, over that with one product for each."""
    from benchmarks.devices import host_work

    return host_work.expert_host_ms_ratio()


FIGURES: dict[str, Callable[[], float]] = {
    figure.__name__: figure
    for figure in (
        zero3_bytes_per_rank_ratio,
        tp2_bytes_per_rank_ratio,
        activation_checkpointing_ratio,
        tp2_vs_one_process,
        tp2_vs_one_process_width_1024,
        shard_overhead,
        memory_estimate_error,
        host_s_per_step_per_billion,
        host_s_per_step_per_billion_2_replicas,
        peak_device_bytes_per_parameter,
        copied_bytes_per_parameter,
        device_memory_estimate_error,
        host_memory_estimate_error,
        large_stage_step_ratio,
        large_stage_shard_bytes_per_parameter,
        large_stage_spilled_bytes,
        loop_late_ms_max,
        loop_late_share,
        unequal_elements_share,
        repair_bytes_per_parameter,
        generic_ops_8_requests_ratio,
        expert_host_ms_ratio,
        expert_bytes_per_weight,
    )
}


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the figures that were asked for. All take ten minutes, so each is shown at once."""
    figures = {}
    for name, figure in FIGURES.items():
        if {"devices", name} & set(options.only):
            figures[name] = figure()
            sys.stderr.write(f"{name}: {figures[name]:.3g}\n")
    return figures
