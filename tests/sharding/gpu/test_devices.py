"""A shard names its device, chooses its type by it, and explains what goes wrong with it."""

from __future__ import annotations

import pickle
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch

from benchmarks.devices.pretended_gpu import Card
from sharding.devices import Device, DeviceMemoryError, PassMemoryError, UnusableGpuError, describe_devices
from sharding.engine import device_choice
from sharding.local_config import LocalConfig
from sharding.measurement import nvidia
from tests.sharding.gpu.processes import on_gpus
from tests.sharding.gpu.training import Setting, engines_of

GTX = nvidia.Card("GTX 1080", "GPU-aa", (6, 1), 8 << 30)
RTX = nvidia.Card("RTX 4090", "GPU-bb", (8, 9), 24 << 30)


def build_with_auto(gpu, rank, rendezvous, capabilities):
    gpu.card = Card(f"card {rank}", capabilities[rank])
    local = LocalConfig(dtype="auto", data_parallel=len(capabilities))
    (engine,) = engines_of(Setting(local, stages=1), "auto", rank, rendezvous)
    with gpu.counting() as counts:
        engine.evaluate(np.ones((1, 4), np.uint16), np.ones((1, 4), np.uint16))
    return engine.computes_on, set(counts.product_flops)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("capabilities", "text", "dtype"),
    [([(8, 6)], "card 0, bf16", torch.bfloat16), ([(8, 6), (7, 5)], "card 0 + card 1, fp32", torch.float32)],
)
def test_auto_is_bf16_if_all_cards_of_a_participant_have_it(capabilities, text, dtype):
    devices, types = zip(*on_gpus(build_with_auto, capabilities, ranks=len(capabilities)), strict=True)
    assert describe_devices(devices) == text
    assert all(one == {dtype} for one in types)


def test_auto_is_fp32_on_a_processor():
    device = device_choice.prepare_device("cpu", LocalConfig(dtype="auto"), "bf16")
    assert describe_devices([device, device]) == "2 x CPU, fp32"
    assert device == Device("CPU", "fp32")


@pytest.mark.parametrize(
    ("driver", "cuda", "words"),
    [
        (nvidia.Driver("570.1", (12, 8), (RTX,)), "13.0", ["built for CUDA 13.0", "driver 570.1", "whl/cu126"]),
        (nvidia.Driver("580.9", (13, 0), (RTX, GTX)), "13.0", ["GTX 1080 (capability 6.1)", "whl/cu126"]),
        (nvidia.Driver("580.9", (13, 0), (RTX,)), None, ["built for CPUs", "whl/cu130"]),
        (nvidia.Driver("580.9", (13, 0), (RTX,)), "13.0", ["Build and driver fit"]),
        (nvidia.Driver("470.2", (11, 4), (RTX,)), "12.6", ["driver 580 or newer"]),
        (None, "13.0", ["no NVIDIA driver"]),
    ],
)
@pytest.mark.parametrize("is_available", [False, True])
def test_a_gpu_that_torch_cannot_use_is_an_error_that_names_driver_and_wheel(driver, cuda, words, is_available):
    with (
        mock.patch.object(device_choice, "find_driver", return_value=driver),
        mock.patch("torch.version.cuda", cuda),
        mock.patch("torch.cuda.is_available", return_value=is_available),
        mock.patch("torch.ones", side_effect=RuntimeError("CUDA error: no kernel image\nSee ...")),
        pytest.raises(UnusableGpuError) as caught,
    ):
        device_choice.prepare_device(device_choice.choose_device("cuda"), LocalConfig(), "fp32")
    text = str(pickle.loads(pickle.dumps(caught.value)))
    assert all(word in text for word in [*words, torch.__version__, "no kernel image. ", "local.device=cpu"]), text


@pytest.mark.parametrize(
    ("listed", "order", "cards"),
    [("0", "", (RTX,)), ("0", "PCI_BUS_ID", (GTX,)), ("GPU-a, 0", "", (GTX, RTX)), ("", "", ()), ("-1,0", "", ())],
)
def test_hidden_cards_are_not_counted(listed, order, cards, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", listed)
    monkeypatch.setenv("CUDA_DEVICE_ORDER", order)
    assert nvidia.Driver("580.9", (13, 0), (GTX, RTX)).visible_cards() == cards


def run_out_of_memory(gpu, *_):
    """Return the errors of a pass without and with checkpointing in the same room, and of building without room."""
    found, ids = [], np.ones((8, 64), np.uint16)
    for recomputes, room in ((False, 6 << 20), (True, 6 << 20), (True, None)):
        local = LocalConfig(device="cuda", activation_checkpointing=recomputes)
        try:
            gpu.card = Card(memory_bytes=gpu.used_bytes + (1 << 30 if room else 1000))
            with device_choice.explaining_memory(local):
                (engine,) = engines_of(Setting(local, stages=1), "cuda")
            gpu.card = replace(gpu.card, memory_bytes=gpu.used_bytes + room)
            with device_choice.explaining_memory(local, in_pass=True):
                engine.forward((0, 0), ids, True)
            found.append(None)
        except DeviceMemoryError as error:
            found.append(error)
    return found


@pytest.mark.slow
def test_a_full_card_is_an_error_with_remedies_that_help():
    ((in_pass, recomputed, at_start),) = on_gpus(run_out_of_memory)
    assert (type(in_pass), recomputed, type(at_start)) == (PassMemoryError, None, DeviceMemoryError)
    assert str(in_pass).startswith("Pretended GPU (0.0 GiB")
    assert "Use local.activation_checkpointing=true, a smaller train.microbatch_size" in str(in_pass)
    assert "local.offload=cpu" in str(at_start) and "microbatch" not in str(at_start)


def examine(gpu, *_):
    from orchestrator.run.doctor.machine import check_devices

    with gpu.counting() as counts:
        return [one.text for one in check_devices()], counts.product_flops[torch.float32]


@pytest.mark.slow
def test_the_doctor_computes_a_product_on_each_card():
    ((texts, flops),) = on_gpus(examine, card=Card("T4", (7, 5), 16 * 10**9, visible=2))
    assert len(texts) == 2 and texts[0].startswith("T4, 16") and texts[0].endswith("fastest in fp32")
    assert flops == 2 * 2 * 8**3


def test_a_shard_that_only_serves_is_not_advised_to_offload():
    from sharding.engine.device_choice import explaining_memory

    advice = r"Use a smaller serve\.cache_mb, more layout\.stages"
    with pytest.raises(DeviceMemoryError, match=advice), explaining_memory(LocalConfig(device="cpu"), serves=True):
        raise MemoryError
