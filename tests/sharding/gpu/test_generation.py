"""Generation mixes up no devices, also with tensor parallel ranks that share a key/value head unevenly."""

from __future__ import annotations

import numpy as np
import pytest

from benchmarks.serve.device_waits import waits_of_a_batch
from sharding.config import ModelConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.generation.batch import Batch, NewSequence
from sharding.generation.copies import CommitCopies
from sharding.local_config import LocalConfig
from sharding.plan.partition import partition
from sharding.sampling.rule import SamplingRule
from tests.sharding.generation.pipeline import answers, plain_answers, prompts_for, serving_engines
from tests.sharding.gpu.processes import on_gpus

pytestmark = pytest.mark.slow
MODEL = ModelConfig(vocab_size=96, hidden_size=48, num_layers=2, num_heads=6, num_kv_heads=3, intermediate_size=40)
PROMPTS, KEPT = prompts_for(MODEL, 1, 7), {0: 16}


def only_serving(gpu, rank, rendezvous, local):
    """Return the answers and the hashes, after the state has left the device and come back."""
    engines = serving_engines(MODEL, 2, KEPT, local, rank, rendezvous)
    for engine in engines:
        state = [(one, values.clone()) for one, values in engine.named_state()]
        engine.load_named_state(None if rank else state)
    found, x = answers(engines, PROMPTS, 4), None
    for engine in engines:
        sampled = (NewSequence(0, 1, 1, SamplingRule(1.0, 0.9)),)
        x = engine.generate(Batch(0, (), sampled, ((0, 1),), np.ones(1, np.int32), x))
    return found, [engine.parameter_hash() for engine in engines]


def beside_training(gpu, rank, rendezvous, local):
    specs = [
        EngineSpec(model=MODEL, stage=one, local=local, rank=rank, rendezvous=rendezvous) for one in partition(MODEL, 2)
    ]
    copies = [CommitCopies(StageEngine(spec), KEPT) for spec in specs]
    for one in copies:
        one.keep([0])
    return answers(copies, PROMPTS, 4) if rank < local.tensor_parallel else None


def batches_of_two_sizes(gpu, rank, rendezvous):
    return waits_of_a_batch(gpu, 4), waits_of_a_batch(gpu, 32)


def test_a_batch_waits_twice_at_most_and_its_operations_do_not_grow_with_its_size():
    [(small, large)] = on_gpus(batches_of_two_sizes)
    assert small == large and large[0] <= 2


@pytest.mark.parametrize("ranks", [1, 2])
def test_shards_that_only_serve_answer_and_hash_as_on_a_cpu(ranks):
    hashes = [engine.parameter_hash() for engine in serving_engines(MODEL, 2)]
    found = on_gpus(only_serving, LocalConfig(device="cuda", tensor_parallel=ranks), ranks=ranks)
    assert found == [(plain_answers(MODEL, PROMPTS, 4, kept=KEPT), hashes)] * ranks


@pytest.mark.parametrize(
    "local",
    [
        LocalConfig(device="cuda", tensor_parallel=2, sequence_parallel=True),
        LocalConfig(device="cuda", data_parallel=2, zero_stage=3, offload="cpu"),
    ],
    ids=["tensor", "zero-3"],
)
def test_shards_that_train_answer_from_copies(local):
    assert on_gpus(beside_training, local, ranks=2)[0] == plain_answers(MODEL, PROMPTS, 4, kept=KEPT)
