"""A card computes the difference, the rounding, the outer step and the codec's learning with the bits of the host."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch

from actors.rounding import blocks as rounding
from actors.rounding.on_card import round_on_card
from actors.rounding.rounded_format import RoundedFormat
from actors.shards.shard import Shard
from actors.steps.shared import effects
from orchestrator.config.loading import load
from orchestrator.run.participants.specs import participant_spec
from sharding.codecs.gradient_layout import GradientLayout, gradient_layout
from sharding.engine import card_trial, engine, exported_part
from sharding.engine.engine import StageEngine
from sharding.engine.exported_part import ExportedPart
from sharding.engine.spec import EngineSpec
from sharding.optimizers import reproducible
from sharding.sections import Sections
from tests.sharding.gpu.processes import on_gpus
from tests.sharding.support.custom_optimizers import registered

pytestmark = pytest.mark.slow
TINY = "vocab_size=64 separator_id=0 hidden_size=64 intermediate_size=64 num_heads=2 num_kv_heads=2 num_layers=2"
IDS = np.arange(1, 13, dtype=np.int32).reshape(2, 6)
KEY = (3, 1)


@pytest.mark.parametrize("bits", [2, 4, 8])
def test_torch_rounds_to_the_bytes_of_the_compiled_loops(bits, monkeypatch):
    monkeypatch.setitem(reproducible.CHUNK, "cuda", 300_000)
    format_ = RoundedFormat(GradientLayout(((1, 600_000 // 64 * 64), (1, 3), (30_000, 64)), sums=9), bits, 2)
    format_.is_compiled = True
    values = np.random.default_rng(0).standard_t(3, format_.length) * np.logspace(-44, 30, format_.length)
    values = values.astype(np.float32)
    values[:128] = 0
    values[[70, 200]] = np.nan, np.inf
    room = np.empty(format_.regular_bytes, np.uint8)
    round_on_card(ExportedPart(torch.from_numpy(values), is_whole=True), format_, KEY, room)
    chunks = format_.regular_chunks_in(room)
    assert 3 < len(chunks) < format_.count - 1 and format_.chunk_blocks > rounding.GROUP
    for chunk, data in chunks.items():
        assert data.tobytes() == format_.encode(chunk, values[format_.span(chunk)], KEY).tobytes()


def two_rounds(gpu, rank, rendezvous, settings, local):
    """Return the parts and the final state, what the card has rounded, and the bytes that the outer step has copied."""
    config = load("cluster_configs/runs/open_small.yaml", [*(f"model.{one}" for one in TINY.split()), *settings])
    spec = participant_spec(config, "ada", 0, 0, "")
    spec = replace(spec, local=replace(spec.local, **{"device": "cuda", "dtype": "bf16"} | local))
    stage = StageEngine(EngineSpec(**Sections.taken_from(spec), stage=spec.stage, rank=rank, rendezvous=rendezvous))
    shard = Shard(spec, rank, stage)
    format_ = RoundedFormat(gradient_layout(spec.model, spec.stage, spec.codec), spec.averaging.bits, 3)
    codecs = stage._codecs
    gradient = codecs.after.backward.encode(torch.arange(768.0, device="cuda").sin().view(2, 6, 64), codecs.known(IDS))
    found = []
    for step in range(2):
        for index in range(2 - step):  # more work may follow an export
            stage.forward((step, index), IDS, True, IDS)
            stage.backward((step, index), gradient)
            request = effects.PartRounding(3, KEY, format_.regular_bytes)
            exported = shard.execute(effects.ExportGradient(step, index, rounding=request))
        assert exported.squares == pytest.approx(np.square(exported.values, dtype=np.float64).sum(), rel=1e-9)
        found.append(exported.values.tobytes())
        with gpu.counting() as counts:
            shard.execute(effects.ApplyUpdate(step, exported.values, 1.0))
    found += [values.numpy().tobytes() for _, values in stage.named_state()]
    if exported.rounded is not None:
        for chunk, data in format_.regular_chunks_in(exported.rounded).items():
            values = exported.values[format_.span(chunk)]
            assert np.std(format_.values(chunk, data) - values) < 0.11 * np.std(values)
    return found, exported.rounded is not None, counts


def on_card_and_on_host(gpu, rank, rendezvous, settings=(), local=None, kernel="6.8.0"):
    with mock.patch.dict(reproducible.CHUNK, cuda=3000), mock.patch("platform.release", lambda: kernel):
        on_card = two_rounds(gpu, rank, rendezvous, settings, local or {})
        with mock.patch.object(engine, "averaging_device", lambda device: "cpu"):
            return on_card, two_rounds(gpu, rank, rendezvous, settings, local or {})


@pytest.mark.parametrize(
    ("case", "ranks", "rounds", "steps"),
    [
        ({}, 1, True, True),
        pytest.param({"local": {"tensor_parallel": 2}}, 2, False, True, marks=pytest.mark.large),
        pytest.param({"local": {"offload": "cpu"}}, 1, False, False, marks=pytest.mark.large),
        ({"kernel": "5.15.167.4-microsoft-standard-WSL2"}, 1, True, False),
        pytest.param({"local": {"dtype": "fp32"}}, 1, True, True, marks=pytest.mark.large),
        pytest.param({"local": {"zero_stage": 3}}, 1, True, True, marks=pytest.mark.large),
        pytest.param({"local": {"data_parallel": 2}}, 2, False, True, marks=pytest.mark.large),
    ],
    ids=["one card", "two cards", "offloaded", "wsl", "fp32", "zero 3", "data parallel"],
)
def test_parts_and_state_have_the_bits_of_the_hosts_path(case, ranks, rounds, steps):
    for on_card, on_host in on_gpus(partial(on_card_and_on_host, **case), ranks=ranks):
        assert on_card[0] == on_host[0]
        assert (on_card[1], on_host[1]) == (rounds, False)
        assert any("common_state" in line for line in on_card[2].bytes_at) == steps
        assert on_card[2].product_flops[torch.float64] and not on_host[2].product_flops


def with_a_custom_outer_optimizer(gpu, rank, rendezvous, folder):
    with registered(folder):
        return on_card_and_on_host(gpu, rank, rendezvous, ["averaging.outer_optimizer=outer_adam"])


def test_a_custom_outer_optimizer_steps_on_the_host_beside_a_card_that_rounds(tmp_path):
    ((on_card, on_host),) = on_gpus(with_a_custom_outer_optimizer, tmp_path)
    assert on_card[0] == on_host[0] and on_card[1]


def with_a_wrong_root(gpu, rank, rendezvous):
    right = exported_part.square_root
    with (
        mock.patch.object(exported_part, "square_root", lambda values: right(values) * (1 if values.is_cpu else 1.01)),
        mock.patch.object(logging.getLogger("tessera.shards"), "warning") as warning,
    ):
        _, has_rounded, _ = two_rounds(gpu, rank, rendezvous, (), {})
        return (
            has_rounded,
            card_trial.averaging_device("cuda"),
            [one.args[0] % one.args[1:] for one in warning.mock_calls],
        )


def test_a_card_with_other_bits_leaves_the_average_to_the_host_and_says_so_once():
    ((has_rounded, device, lines),) = on_gpus(with_a_wrong_root)
    assert not has_rounded and device == "cpu"
    assert len(lines) == 1 and "the rounding has other bits" in lines[0]
