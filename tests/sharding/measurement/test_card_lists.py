"""Which cards a process may use: AMD's under Slurm and in seats, and MIG slices. The drivers are replaced."""

from __future__ import annotations

import os
from types import SimpleNamespace
from unittest import mock

import pynvml
import pytest
import torch

from actors.shards.memory_fit import free_memory
from orchestrator.open_run.contributor import cards
from orchestrator.run.doctor.machine import has_nvidia_gpu
from orchestrator.run.ending import own_process
from orchestrator.run.local.local_cluster import cluster_environment, gpu_count
from sharding.accelerators import NVIDIA
from sharding.devices import DeviceProperties
from sharding.measurement import amd, card_lists, device
from sharding.measurement.card_lists import CUDA, DERIVED_FROM, HIP, ROCR, complete_lists, follow_ray
from sharding.measurement.nvidia import find_driver

GIB = 1 << 30


@pytest.fixture(autouse=True)
def _own_variables():
    with mock.patch.dict(os.environ):
        for name in (CUDA, HIP, ROCR, DERIVED_FROM):
            os.environ.pop(name, None)
        yield


@pytest.fixture
def _rocm(monkeypatch):
    monkeypatch.setattr(amd, "has_rocm_torch", lambda: True)


@pytest.mark.usefixtures("_rocm")
@pytest.mark.parametrize(
    ("given", "hip"),
    [
        ({ROCR: "0,1"}, "0,1"),
        ({ROCR: "2,3"}, "0,1"),
        ({ROCR: "1", CUDA: "1"}, "0"),
        ({ROCR: "GPU-1f,GPU-2e,GPU-3d"}, "0,1,2"),
        ({ROCR: "2,3", CUDA: "1"}, "1"),
        ({ROCR: "2,3", HIP: "1"}, "1"),
        ({ROCR: "2,3", CUDA: ""}, ""),
        ({ROCR: "NoDevFiles"}, ""),
        ({CUDA: "3"}, "3"),
        ({}, None),
    ],
)
def test_hip_counts_within_the_cards_of_a_job(given, hip):
    environment = cluster_environment(given)
    assert (environment.get(HIP), environment.get(CUDA), environment.get(ROCR)) == (hip, hip, given.get(ROCR))
    assert cluster_environment(environment) == environment


def test_a_command_under_slurm_can_call_ray(monkeypatch):
    from ray._private.accelerators.amd_gpu import AMDGPUAcceleratorManager

    monkeypatch.setattr(own_process, "stop_at_warning", lambda: None)
    os.environ[ROCR] = "0,1"
    own_process.prepare_own_process()
    assert AMDGPUAcceleratorManager.get_current_process_visible_accelerator_ids() == ["0", "1"]


@pytest.mark.usefixtures("_rocm")
@pytest.mark.parametrize(("rocr", "hip"), [("4", "0"), ("0,1,2,3", "0,1,2,3")])
def test_another_node_counts_its_own_cards(rocr, hip):
    os.environ.update(cluster_environment({ROCR: "0,1"}) | {ROCR: rocr})
    complete_lists()
    assert os.environ[HIP] == os.environ[CUDA] == hip


def test_nvidias_list_stays_although_slurm_sets_amds_too():
    assert cluster_environment({ROCR: "2,3", CUDA: "2,3"})[CUDA] == "2,3"


@pytest.mark.usefixtures("_rocm")
@pytest.mark.parametrize("narrowed_by_ray", [HIP, CUDA])
def test_a_shard_gets_its_card_with_and_without_amds_library(narrowed_by_ray):
    os.environ.update(cluster_environment({HIP: "2,3"}) | {narrowed_by_ray: "3"})
    follow_ray()
    assert os.environ[HIP] == "3"


def seats(folder, monkeypatch):
    """Return the environments of the Ray clusters of two seats."""
    started = mock.Mock()
    monkeypatch.setattr(cards, "subprocess", SimpleNamespace(Popen=started, DEVNULL=None))
    cards.start_cards(folder, [0, 1], cards.Share(2, GIB, 10.0), [])
    return [cluster_environment(environment) for environment in (os.environ, started.call_args.kwargs["env"])]


@pytest.mark.usefixtures("_rocm")
@pytest.mark.parametrize(
    ("given", "wanted"),
    [({}, ["0", "1"]), ({HIP: "2,3"}, ["2", "3"]), ({CUDA: "2,3"}, ["2", "3"]), ({ROCR: "4,5"}, ["0", "1"])],
)
def test_each_seat_has_its_own_amd_card(given, wanted, tmp_path, monkeypatch):
    os.environ.update(given)
    assert [environment[HIP] for environment in seats(tmp_path, monkeypatch)] == wanted
    assert (tmp_path / cards.CARD_FILE).read_text() == wanted[0]


@pytest.fixture
def _divided_card(monkeypatch):
    """An A100 with two slices. As for a user without privileges, only the slices tell their memory."""
    free = {"MIG-1111": 5 * GIB, "MIG-2222": 10 * GIB}

    def answer(answers, code):
        def function(*arguments):
            if arguments[-1] not in answers:
                raise pynvml.NVMLError(code)
            return answers[arguments[-1]]

        return function

    functions = {
        "nvmlInit": lambda: None,
        "nvmlShutdown": lambda: None,
        "nvmlSystemGetCudaDriverVersion": lambda: 13000,
        "nvmlSystemGetDriverVersion": lambda: "580.1",
        "nvmlDeviceGetCount": lambda: 1,
        "nvmlDeviceGetHandleByIndex": lambda index: "GPU-a",
        "nvmlDeviceGetHandleByUUID": answer({name: name for name in free}, pynvml.NVML_ERROR_NOT_FOUND),
        "nvmlDeviceGetName": lambda handle: "NVIDIA A100",
        "nvmlDeviceGetUUID": lambda handle: handle,
        "nvmlDeviceGetCudaComputeCapability": answer({"GPU-a": (8, 0)}, pynvml.NVML_ERROR_INVALID_ARGUMENT),
        "nvmlDeviceGetMemoryInfo": answer(
            {name: SimpleNamespace(free=size) for name, size in free.items()}, pynvml.NVML_ERROR_NO_PERMISSION
        ),
        "nvmlDeviceGetMigMode": lambda handle: [1, 1],
        "nvmlDeviceGetMaxMigDeviceCount": lambda handle: 7,
        "nvmlDeviceGetMigDeviceHandleByIndex": answer({1: "MIG-1111", 2: "MIG-2222"}, pynvml.NVML_ERROR_NOT_FOUND),
        "nvmlDeviceGetDeviceHandleFromMigDeviceHandle": lambda handle: "GPU-a",
    }
    for name, function in functions.items():
        monkeypatch.setattr(pynvml, name, function)


@pytest.mark.usefixtures("_divided_card")
@pytest.mark.parametrize(
    ("listed", "free_gib", "for_ray"),
    [
        ("MIG-1111,MIG-2222", [5, 10], 2),
        ("MIG-2222", [10], 1),
        ("MIG-2222,MIG-9999,MIG-1111", [10], 1),
        ("0", [5], None),
        (None, [5], None),
    ],
)
def test_a_slice_counts_as_a_card_with_its_own_memory(listed, free_gib, for_ray):
    if listed is not None:
        os.environ[CUDA] = listed
    assert [card.capability for card in find_driver().visible_cards()] == [(8, 0)] * len(free_gib)
    assert free_memory().gpus == tuple(size * GIB for size in free_gib)
    assert has_nvidia_gpu() and gpu_count() == for_ray


@pytest.mark.usefixtures("_divided_card")
def test_each_seat_has_its_own_slice_although_slurm_sets_amds_list_too(tmp_path, monkeypatch):
    os.environ.update({CUDA: "MIG-1111,MIG-2222", ROCR: "0,1"})
    assert [environment[CUDA] for environment in seats(tmp_path, monkeypatch)] == ["MIG-1111", "MIG-2222"]
    assert card_lists.card_variable() == CUDA


@pytest.mark.parametrize(("name", "flops"), [("NVIDIA A100-SXM4-40GB", 312e12), ("NVIDIA A100 MIG 1g.5gb", 1.0)])
def test_a_slice_does_not_get_the_speed_of_its_whole_card(name, flops, monkeypatch):
    monkeypatch.setattr(NVIDIA, "properties", lambda: DeviceProperties(name, GIB, True))
    monkeypatch.setattr(device, "_measured_flops", lambda *_: 1.0)
    assert device.peak_flops("cuda", torch.bfloat16) == flops
