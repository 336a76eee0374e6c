"""Ranks on mock cards exchange what the plan says, and get the gradient and the bits of one CPU in every layout."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from benchmarks.devices.collective_counts import CollectiveCounts
from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.memory import Microbatches
from sharding.plan.partition import partition, trained_parameters
from sharding.plan.rank_traffic import rank_traffic
from sharding.plan.tensor_split import proportional_ranges
from sharding.train_config import TrainConfig
from tests.sharding.gpu.processes import on_gpus
from tests.sharding.support.custom_optimizers import custom_sections, registered

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
MODEL = ModelConfig(vocab_size=37, hidden_size=24, num_layers=1, num_heads=6, num_kv_heads=1, intermediate_size=21)
"""Few sizes are multiples of the ranks, and all tensor parallel ranks share one key/value head."""
TRAIN = TrainConfig(microbatch_size=3, seq_len=8, steps=10)
IDS = np.random.default_rng(0).integers(0, MODEL.vocab_size, (3, 8)).astype(np.int32)
WHOLE = 1.0
BUCKETS = 0.0
"""Shares of the card's memory."""


def sections_of(run):
    if run == "custom":
        optimizer, _ = custom_sections("counting", model=MODEL)
        return {"model": MODEL, "optimizer": optimizer}
    adamw = OptimizerConfig(warmup_steps=0)
    return {
        "adamw": {"model": MODEL, "optimizer": adamw},
        "muon": {"model": MODEL, "optimizer": replace(adamw, name="muon")},
        "lora": {"model": replace(MODEL, lora_rank=2), "optimizer": adamw},
        "rounds": {"model": MODEL, "optimizer": adamw, "averaging": AveragingConfig(interval=2)},
    }[run]


def outcome(run, local, share=WHOLE, rank=0, rendezvous=""):
    """Return this rank's part of what a step exports, and the hash and the loss after two given averages."""
    sections = sections_of(run)
    (stage,) = partition(sections["model"], 1)
    place = {"local": local, "rank": rank, "rendezvous": rendezvous, "memory_share": share}
    engine = StageEngine(EngineSpec(**sections, stage=stage, train=TRAIN, **place))
    assert engine.sums.is_whole == (share == WHOLE)
    assert ("for every microbatch" in engine.slower_way) == (share == BUCKETS)
    rows = proportional_ranges(len(IDS), [1.0] * local.data_parallel)[engine.ranks.copies.rank]
    ids = IDS[rows.start : rows.stop]

    def export():
        return engine.export_round(0, 2) if run == "rounds" else engine.export_gradient()

    engine.loss((0, 5), ids, ids, 1.0)
    engine.discard()
    for index in (0, 0, 1):  # the first one is repeated after an export
        engine.loss((0, index), ids, (ids + index) % MODEL.vocab_size, len(rows) / len(IDS))
        exported = export()
    count = trained_parameters(sections["model"], stage)
    first = rank * -(-count // local.world_size)
    for step in range(2):
        part = np.random.default_rng(step).normal(0, 0.01, count).astype(np.float32)[first : first + len(exported)]
        if run == "rounds":
            engine.apply_round(part, 2 * step, 2)
        else:
            engine.apply(part, 0.7, step)
    return exported, engine.parameter_hash(), engine.evaluate(IDS, IDS)


def outcomes(gpu, rank, rendezvous, degrees, cases):
    with registered(Path(rendezvous).with_name(f"parts-{rank}")):
        return [
            outcome(run, LocalConfig(device="cuda", **degrees, **local), share, rank, rendezvous)
            for run, share, local in cases
        ]


LAYOUTS = {
    "three data ranks": (
        {"data_parallel": 3},
        [
            ("adamw", WHOLE, {"zero_stage": 1, "dtype": "bf16"}),
            ("adamw", BUCKETS, {"zero_stage": 3, "offload": "cpu"}),
            ("muon", WHOLE, {"zero_stage": 0}),
            ("muon", BUCKETS, {"zero_stage": 2, "offload": "cpu"}),
            ("custom", BUCKETS, {"zero_stage": 0}),
            ("custom", WHOLE, {"zero_stage": 3, "dtype": "bf16"}),
            ("lora", WHOLE, {"zero_stage": 3}),
            ("rounds", WHOLE, {"zero_stage": 3}),
            ("rounds", BUCKETS, {"zero_stage": 1}),
        ],
    ),
    "two by two": (
        {"data_parallel": 2, "tensor_parallel": 2, "tensor_shares": [2.0, 1.0]},
        [
            ("adamw", WHOLE, {"zero_stage": 0}),
            ("muon", BUCKETS, {"zero_stage": 3, "sequence_parallel": True}),
            ("custom", WHOLE, {"zero_stage": 1, "offload": "cpu"}),
            ("lora", BUCKETS, {"zero_stage": 1}),
            ("rounds", WHOLE, {"zero_stage": 1}),
        ],
    ),
}


@pytest.mark.parametrize(("degrees", "cases"), LAYOUTS.values(), ids=LAYOUTS)
def test_ranks_export_what_one_cpu_does_and_get_its_bits_from_an_average(degrees, cases, tmp_path):
    ranks = on_gpus(outcomes, degrees, cases, ranks=LocalConfig(**degrees).world_size)
    with registered(tmp_path):
        alone = {run: outcome(run, LocalConfig(device="cpu")) for run in {run for run, _, _ in cases}}
    for case, *found in zip(cases, *ranks, strict=True):
        run, _, local = case
        exported, digest, loss = alone[run]
        tolerance = 0.02 if "dtype" in local else 1e-3 if run == "rounds" else 1e-5
        together = np.concatenate([part for part, _, _ in found])
        assert np.linalg.norm(together - exported) <= tolerance * np.linalg.norm(exported), case
        for _, digest_of_rank, loss_of_rank in found:
            assert digest_of_rank == digest, case
            assert loss_of_rank == pytest.approx(loss, rel=tolerance), case


DEEP = ModelConfig(vocab_size=64, hidden_size=64, num_layers=3, num_heads=4, num_kv_heads=2, intermediate_size=192)
MIDDLE = partition(DEEP, 3)[1]
WORK = Microbatches(2, 16, 1)
MICROBATCHES = 2


def take_step(engine, x, step, microbatches):
    labels = np.zeros((len(x), WORK.tokens), np.int32)
    for index in range(microbatches):
        engine.backward((step, index), engine.forward((step, index), x, keep=True, labels_BT=labels))
    engine.keep_gradient()
    engine.apply(None, 1.0, step)


def counted_step(gpu, rank, rendezvous, cases):
    """Return for each case the calls and bytes of a step without its hash, and the host's waits for the exchange."""
    found = []
    for local, optimizer, share in cases:
        train = TrainConfig(microbatch_size=WORK.sequences, seq_len=WORK.tokens, steps=10)
        place = {"local": local, "rank": rank, "rendezvous": rendezvous, "memory_share": share}
        engine = StageEngine(EngineSpec(model=DEEP, stage=MIDDLE, optimizer=optimizer, train=train, **place))
        shape = (WORK.sequences // local.row_ranks, WORK.tokens // local.context_parallel, DEEP.hidden_size)
        x = np.ones(shape, np.float32)
        # The first step exchanges layouts, and in the second one ZeRO 3 compares the order of its modules.
        for step in range(2 if local.zero_stage == 3 else 1):
            take_step(engine, x, step, 1)
        with CollectiveCounts() as counted, gpu.counting() as on_card:
            take_step(engine, x, 2, MICROBATCHES)
        waits = [place for place in on_card.waits_at if any(name in place for name in EXCHANGING)]
        found.append((counted.calls.total(), counted.bus_bytes.total(), waits))
    return found


EXCHANGING = ("gradient_buckets", "redistribution", "collectives", "divided_update", "weight_update")


def test_the_plan_has_the_calls_and_bytes_of_a_step_and_the_host_waits_for_none():
    data = LocalConfig(device="cuda", dtype="bf16", data_parallel=2)
    tensor = replace(data, data_parallel=1, tensor_parallel=2)
    context = replace(data, data_parallel=1, context_parallel=2)
    adamw = OptimizerConfig()
    cases = [
        (data, adamw, WHOLE),
        (data, adamw, BUCKETS),
        (data, OptimizerConfig(name="muon"), WHOLE),
        (replace(data, zero_stage=0, dtype="fp32"), adamw, WHOLE),
        (replace(data, zero_stage=3), adamw, WHOLE),
        (replace(data, zero_stage=3), adamw, BUCKETS),
        (context, adamw, WHOLE),
        (replace(context, activation_checkpointing=True), adamw, BUCKETS),
        (tensor, adamw, WHOLE),  # last, because DeepSpeed keeps the groups of slices for the whole process
        (replace(tensor, sequence_parallel=True, activation_checkpointing=True), adamw, WHOLE),
    ]
    results = on_gpus(counted_step, cases, ranks=2)
    for (local, optimizer, share), *ranks in zip(cases, *results, strict=True):
        plan = rank_traffic(DEEP, MIDDLE, optimizer, local, WORK, room=share * 1e10)
        planned = sum([plan.activations, plan.data_microbatch] * MICROBATCHES, plan.step)
        # The count of an all-to-all also has the half of the heads that stays on its rank.
        staying = (local.context_parallel > 1) * MICROBATCHES * plan.activations.nbytes
        busiest = max(nbytes for _, nbytes, _ in ranks) - staying
        assert busiest == pytest.approx(planned.nbytes, rel=0.01), (local, optimizer.name, share)
        for calls, _, waits in ranks:
            assert calls == pytest.approx(planned.calls, rel=0.2, abs=1), (local, optimizer.name, share)
            assert not waits
