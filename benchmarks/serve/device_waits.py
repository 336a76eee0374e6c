"""Counts how often a batch of generation waits for a pretended GPU. It needs a process of its own."""

from __future__ import annotations

import sys

import numpy as np

from benchmarks.devices.pretended_gpu import PretendedGpu, pretend


def waits_of_a_batch(gpu: PretendedGpu, sequences: int = 32) -> tuple[int, int]:
    """Return the most waits and operations of either of two stages, for answers with all options of sampling."""
    from sharding.config import ModelConfig
    from sharding.engine.spec import EngineSpec
    from sharding.generation.batch import Batch, BatchResult, NewSequence
    from sharding.generation.engine import ServingEngine
    from sharding.local_config import LocalConfig
    from sharding.plan.partition import partition
    from sharding.sampling.rule import SamplingRule

    model = ModelConfig(vocab_size=96, hidden_size=32, num_layers=2, num_heads=4, num_kv_heads=2, intermediate_size=32)
    specs = [EngineSpec(model=model, stage=stage, local=LocalConfig(device="cuda")) for stage in partition(model, 2)]
    rule = SamplingRule(0.8, 0.9, 40, min_p=0.01, presence_penalty=0.5)
    slots = range(sequences)
    opened = tuple(NewSequence(slot, 1, 2, rule, score_from=int(not slot)) for slot in slots)
    pieces = tuple((slot, 1) for slot in slots)
    ids = np.ones(sequences, np.int32)
    inputs = None
    found = []
    for engine in (ServingEngine(spec, {}) for spec in specs):
        engine.generate(Batch(0, (), opened, pieces, ids, inputs))
        with gpu.counting() as counts:
            inputs = BatchResult.of(engine.generate(Batch(0, (), (), pieces, ids, inputs))).values
        found.append(counts)
    return max(one.waits for one in found), max(one.operations for one in found)


if __name__ == "__main__":
    sys.stdout.write(f"{waits_of_a_batch(pretend())[0]}\n")
