"""The engine and DeepSpeed's CUDA accelerator train on a pretended GPU as they do on the CPU."""

from __future__ import annotations

import itertools
from dataclasses import replace
from unittest import mock

import pytest

from benchmarks.devices.pretended_gpu import APPLE_GPU
from sharding.config import AveragingConfig, CodecConfig, OptimizerConfig
from sharding.local_config import LocalConfig
from sharding.model import blocks
from sharding.plan.codec_steps import CodecSteps
from tests.effort import by_effort
from tests.sharding.gpu.processes import RankError, on_gpus
from tests.sharding.gpu.training import Setting, train

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
CODECS = {
    "dense": CodecConfig(name="dense"),
    "int8": CodecConfig("quantized"),
    "int4": CodecConfig("quantized", forward="int4", backward="int4"),
    "transform": CodecConfig(name="transform"),
    "channels": CodecConfig(name="transform", ratio=4),
}
WORDS = {
    **{f"zero{stage}": {"zero_stage": stage} for stage in range(4)},
    "bf16": {"dtype": "bf16"},
    "cpu": {"offload": "cpu"},
    "disk": {"offload": "disk"},
    "recompute": {"activation_checkpointing": True},
    "room": {"activation_checkpointing": "auto"},
    "compiled": {"compile": True},
    "data": {"data_parallel": 2},
    "tensor": {"tensor_parallel": 2},
    "sequence": {"tensor_parallel": 2, "sequence_parallel": True},
}
"""A case is a line of words: these, a codec, an optimizer, `stash`, `local` steps, `lora`, `nf4` and `calibrated`."""
COMBINED = [
    "zero0 dense sgd stash",
    "zero2 bf16 cpu channels muon recompute",
    "zero1 disk lora calibrated",
    "data zero3 cpu int4 muon",
    "sequence zero2 bf16 local",
    "tensor lora nf4 recompute local",
    "zero3 cpu lora nf4 recompute",
]
GRID = [
    " ".join(filter(None, (ranks, zero, offload, *others)))
    for (ranks, zero, offload), *others in zip(
        itertools.product(("", "data", "tensor", "sequence"), list(WORDS)[:4], ("", "cpu", "disk")),
        itertools.cycle(CODECS),
        itertools.cycle(("adamw", "sgd", "muon", "adamw bf16", "sgd bf16", "muon bf16", "lora")),
        itertools.cycle(("", "stash", "", "recompute")),
        itertools.cycle(("", "local", "", "", "local", "local", "", "local", "", "", "local")),
    )
    if not (zero == "zero0" and offload)
] + ["data zero3 bf16 room compiled", "sequence recompute compiled", "zero3 cpu lora nf4 recompute compiled"]


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory):
    from tests.sharding.pretrained.models import model_config, save_model

    return model_config(save_model(tmp_path_factory.mktemp("model"), "qwen3", hidden_size=64), lora_rank=4)


def setting_of(case, request):
    words = case.split()
    local = {name: value for word in words for name, value in WORDS.get(word, {}).items()}
    name = next((word for word in words if word in ("sgd", "muon")), "adamw")
    setting = Setting(
        LocalConfig(offload_dir=str(request.getfixturevalue("tmp_path")), **local),
        next((CODECS[word] for word in words if word in CODECS), CodecConfig("quantized")),
        OptimizerConfig(name=name, warmup_steps=0, momentum=0.9, lr=0.1 if name == "sgd" else 3e-3),
        averaging=AveragingConfig(interval=2 if "local" in words else 1),
        stashes="stash" in words,
    )
    if "lora" in words:
        codec = CODECS["channels"] if setting.codec.name == "transform" else setting.codec
        setting = replace(setting, model=request.getfixturevalue("pretrained"), codec=codec)
    if "nf4" in words:
        setting = replace(setting, model=replace(setting.model, frozen="nf4"))
    if "calibrated" in words:
        setting = replace(setting, codec=CodecConfig(name="transform", ratio=8), codec_steps=CodecSteps((0,)))
    return setting


@pytest.mark.parametrize("case", by_effort(quick=COMBINED, usual=COMBINED, long=COMBINED + GRID))
def test_a_training_has_the_losses_of_the_cpu(case, request):
    setting = setting_of(case, request)
    first, *others = on_gpus(train, setting, ranks=setting.local.world_size)
    expected = train(None, 0, "", replace(setting, local=LocalConfig())).losses
    assert expected[-1] < expected[0] - 0.01
    assert first.losses == pytest.approx(expected, abs=1e-5 if case.startswith("zero0 dense") else 0.05)
    assert all(other.hashes == first.hashes for other in others)
    assert not any(counts.unfused_attention or counts.cudnn_attention for counts in first.counts.values())


def test_a_training_on_apples_gpu_has_the_losses_of_the_cpu(request):
    setting = setting_of("zero3 disk bf16 lora calibrated recompute", request)
    (found,) = on_gpus(train, setting, card=APPLE_GPU)
    assert found.losses == pytest.approx(train(None, 0, "", replace(setting, local=LocalConfig())).losses, abs=0.05)


@pytest.mark.parametrize("codec", ["int8", "transform"])
def test_a_middle_stage_copies_and_waits_little(codec):
    (training,) = on_gpus(train, Setting(codec=CODECS[codec], stages=3))
    forward, backward, update = (training.counts[name] for name in ("forward", "backward", "update"))
    assert forward.waits + backward.waits <= 6, forward.waits_at + backward.waits_at
    assert update.copied_bytes / training.parameters <= (21 if codec == "int8" else 30), update.bytes_at


def train_with_tables_on_the_host(*arguments):
    real = blocks.rotary_tables
    with mock.patch.object(blocks, "rotary_tables", lambda *given: [table.cpu() for table in real(*given)]):
        train(*arguments)


def train_without_copies_to_the_host(*arguments):
    with mock.patch("torch.Tensor.cpu", lambda tensor: tensor):
        train(*arguments)


@pytest.mark.parametrize(
    ("mistaken", "error"),
    [(train_with_tables_on_the_host, "on the same device"), (train_without_copies_to_the_host, "tensor to numpy")],
)
def test_a_mix_up_of_devices_is_noticed(mistaken, error):
    with pytest.raises(RankError, match=error):
        on_gpus(mistaken, Setting())
