"""A run that does not fit into the memory of its machines is refused, with settings that do help."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pynvml
import pytest

from actors.interface.spec import ParticipantSpec, step_setup
from actors.open_run.shard_hooks import is_holder
from actors.run_events.driver import LaunchedRecomputing
from actors.shards.memory_fit import FreeMemory, free_memory, participant_memory, shortage, stage_capacity
from orchestrator.config.loading import load
from orchestrator.run import driver
from orchestrator.run.cluster.machines import Machine, room_for, spread
from orchestrator.run.cluster.memory_check import GIB, TooLittleMemoryError, check_memory, with_memory_shares
from orchestrator.run.cluster.shard_resources import choose_resources
from orchestrator.run.participants.specs import initial_specs
from sharding.plan.partition import trained_parameters, unassigned_stage
from tests.hub import loadable

RUNS = Path(__file__).resolve().parents[4] / "cluster_configs" / "runs"


def specs(*settings: str) -> list[ParticipantSpec]:
    """Return participants of a model of 350 million parameters."""
    common = ["run_id=memory", "model.preset=350m", "model.vocab_size=32000", "layout.max_model_share=1"]
    return initial_specs(load(None, [*common, "layout.replicas=1", "train.microbatch_size=2", *settings]))


def refused(group: list[ParticipantSpec], free: FreeMemory) -> str:
    with pytest.raises(TooLittleMemoryError) as caught:
        check_memory(group, ["here"] * len(group), {"here": free})
    return str(caught.value)


def test_participants_of_one_machine_divide_its_spare_memory_by_their_needs() -> None:
    group = specs("layout.stages=3", "layout.layers_per_stage=[16,4,4]", "local.data_parallel=2")
    large, small, alone = (spec.needs.memory_share for spec in with_memory_shares(group, ["here", "here", "there"]))
    assert large > small
    assert (large + small, alone) == pytest.approx((1, 1))


def test_the_advice_helps() -> None:
    (stage, *_), free = specs("layout.stages=2"), FreeMemory(3 * GIB)
    message = refused([stage], free)
    start = r"^Too little memory: stage 0 needs \d+\.\d GiB on the memory of \S+'s machine, which has 3.0 GiB free\. "
    assert re.match(start, message)
    stages = re.search(r"layout\.stages=(\d+)", message)
    assert stages and all(shortage([one], free) is None for one in specs(f"layout.stages={stages[1]}"))
    assert "local.zero_stage=3" not in message, "it does not help a single device"


def test_participants_of_one_machine_share_its_memory() -> None:
    group = specs("layout.stages=4")
    assert all(shortage([one], FreeMemory(8 * GIB)) is None for one in group)
    assert "Too little memory: 4 participants need " in refused(group, FreeMemory(8 * GIB))
    check_memory(group, list("abcd"), {name: FreeMemory(8 * GIB) for name in "abcd"})


def test_a_run_that_fits_by_recomputing_is_launched_again_with_that(monkeypatch) -> None:
    settings = ["run_id=memory", "model.preset=350m", "model.vocab_size=256", "layout.stages=1", "layout.replicas=1"]
    settings += ["train.seq_len=2048", "local.device=cpu"]
    (recomputes,) = initial_specs(load(None, [*settings, "local.activation_checkpointing=auto"]))
    needed = participant_memory(recomputes).machine.total
    launched, told = [], []

    def launch_with(free: int) -> None:
        def launch(config, *_):
            launched.append(config.local.activation_checkpointing)
            check_memory(initial_specs(config), ["here"], {"here": FreeMemory(free)})

        monkeypatch.setattr(driver, "launch", launch)
        own = SimpleNamespace(_supervisor=None, _started=[], telemetry=SimpleNamespace(report=told.append, phase=None))
        driver.Driver._launch(own, load(None, settings), None)

    launch_with(needed)
    assert launched == [False, "auto"] and told == [LaunchedRecomputing()]
    with pytest.raises(TooLittleMemoryError):
        launch_with(needed - 1)
    assert launched[2:] == [False]


def test_a_user_can_start_nevertheless() -> None:
    check_memory(specs("local.ignore_memory_estimate=true"), ["here"] * 4, {"here": FreeMemory(0)})


def test_a_gpu_that_is_too_small_is_named() -> None:
    one = specs("layout.stages=1")[0]
    one = dataclasses.replace(one, needs=dataclasses.replace(one.needs, gpus=1.0))
    message = refused([one], FreeMemory(64 * GIB, (4 * GIB, 2 * GIB)))
    assert "GiB on a GPU of " in message and "which has 4.0 GiB free." in message


def test_a_joiner_offers_the_stages_that_fit_its_gpu_and_ends_if_none_does() -> None:
    one = specs("layout.stages=2", "model.num_layers=12", "layout.layers_per_stage=[10,2]")[0]
    one = dataclasses.replace(one, stage=unassigned_stage(2), needs=dataclasses.replace(one.needs, gpus=1.0))
    large, small = (FreeMemory(64 * GIB, (participant_memory(one.serving(stage)).gpu.total,)) for stage in (0, 1))
    assert stage_capacity(one, large) == 0
    assert [size <= stage_capacity(one, small) for size in step_setup(one).stage_bytes] == [False, True]
    check_memory([one], ["here"], {"here": small})
    message = refused([one], FreeMemory(64 * GIB, (GIB // 2,)))
    assert "even the smallest stage needs" in message and "join with a larger machine" in message


MACHINES = {
    "quickstart": [(8.0, 0.0, 16, 0)],
    "tiny_english": [(2.0, 0.0, 8, 0)],
    "finetune": [(2.0, 0.0, 8, 0)],
    "club": [(2.0, 0.0, 8, 0)],
    "new_model_club": [(2.0, 0.0, 8, 0)] * 4,
    "labs": [(32.0, 8.0, 512, 24)] * 4,
    "centres": [(16.0, 4.0, 512, 80)] * 16,
    "cluster": [(8.0, 1.0, 16, 8)],
    "laptop": [(8.0, 0.0, 16, 0)],
    "home": [(8.0, 0.0, 16, 0)],
    "workstation": [(16.0, 2.0, 64, 24)],
    "node": [(128.0, 8.0, 1000, 80)],
    "experts_30b": [(128.0, 8.0, 1000, 80)] * 4,
    "long_8b": [(128.0, 8.0, 1000, 80)] * 2,
    "mixed_homes": [(16.0, 1.0, 32, 24)] * 6 + [(16.0, 2.0, 32, 24), (16.0, 0.0, 64, 0)],
    "open_3b": [(16.0, 1.0, 64, 24)] * 256,
    "open_8b": [(16.0, 1.0, 64, 24)] * 256,
    "open_small": [(8.0, 0.0, 16, 0)],
}
"""Run config -> the machines that it is for: CPUs, GPUs, GiB of memory, GiB of each GPU."""
PLANNED = {
    "labs": ["train.microbatch_size=8", "local.data_parallel=8", "local.offload=cpu"],
    "centres": ["layout.stages=16", "layout.replicas=1", "local.data_parallel=4"],
}
"""What a config leaves to the planner."""


@pytest.mark.parametrize("path", sorted(RUNS.glob("*.yaml")), ids=lambda path: path.stem)
def test_each_run_config_fits_its_machines(path: Path) -> None:
    machines = {
        str(number): (
            Machine(str(number), cpus, gpus, cpus, gpus, str(number)),
            FreeMemory(memory * GIB, (gpu * GIB,) * int(gpus)),
        )
        for number, (cpus, gpus, memory, gpu) in enumerate(MACHINES[path.stem])
    }
    config = load(loadable(path), ["run_id=fits", *PLANNED.get(path.stem, [])])
    config = dataclasses.replace(config, model=dataclasses.replace(config.model, vocab_size=32_000))
    config = choose_resources(
        config, config.layout.stages * config.layout.replicas, [machine for machine, _ in machines.values()]
    )
    group = sorted(initial_specs(config), key=lambda one: (-one.needs.gpus * one.needs.shards, one.needs.gpus))
    holders = [spec for spec in group if is_holder(spec)]
    group = [spec for spec in group if not is_holder(spec)]
    free, places = {name: machine for name, (machine, _) in machines.items()}, []
    for spec in group:
        name = next(name for name, machine in free.items() if room_for([machine], spec.needs))
        used = spec.needs.shards * spec.needs.cpus, spec.needs.shards * spec.needs.gpus
        one = free[name]
        free[name] = dataclasses.replace(one, free_cpus=one.free_cpus - used[0], free_gpus=one.free_gpus - used[1])
        places.append(name)
    placed = [(name, spec.needs) for name, spec in zip(places, group, strict=True)]
    places += spread([(spec.stage.index, spec.needs) for spec in holders], list(free.values()), placed)
    check_memory([*group, *holders], places, {name: memory for name, (_, memory) in machines.items()})


def test_auto_means_fp32_on_cards_without_bf16() -> None:
    one, in_fp32 = (specs("layout.stages=1", f"local.dtype={dtype}")[0] for dtype in ("auto", "fp32"))
    one, in_fp32 = (dataclasses.replace(x, needs=dataclasses.replace(x.needs, gpus=1.0)) for x in (one, in_fp32))
    new, old = (shortage([one], FreeMemory(64 * GIB, (GIB,), has_bf16)).needed for has_bf16 in (True, False))
    assert new == participant_memory(one).gpu.total != old == participant_memory(in_fp32).gpu.total


def test_a_twin_with_local_steps_needs_room_for_a_copy_of_its_weights() -> None:
    common = ["layout.stages=2", "layout.replicas=3", "averaging.interval=4"]
    plain, checked = (specs(*common, f"consensus.check_share={share}")[0] for share in (0, 0.02))
    more = participant_memory(checked).machine.total - participant_memory(plain).machine.total
    assert more == 4 * trained_parameters(plain.model, plain.stage)


@pytest.mark.parametrize(
    ("links", "ranks", "more_mib"), [(18, 8, 3150), (12, 2, 450), (18, 1, 0), (4, 8, 0), (0, 8, 0)]
)
def test_cards_with_nvlink_need_room_for_the_channels_to_each_other_rank(monkeypatch, links, ranks, more_mib):
    def link_state(card, link):
        if link >= links:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)
        return pynvml.NVML_FEATURE_ENABLED

    settings = ["run_id=memory", "model.vocab_size=256", "train.microbatch_size=8", "ray.gpus_per_shard=1"]
    spec, *_ = initial_specs(load(None, [*settings, f"local.data_parallel={ranks}"]))
    needed = participant_memory(spec).gpu.total + (more_mib << 20)
    answers = {
        "Init": None,
        "Shutdown": None,
        "SystemGetCudaDriverVersion": 13000,
        "SystemGetDriverVersion": "580.0",
        "DeviceGetCount": 8,
        "DeviceGetHandleByIndex": None,
        "DeviceGetMigMode": (0, 0),
        "DeviceGetCudaComputeCapability": (9, 0),
        "DeviceGetName": "a card",
        "DeviceGetUUID": "GPU-a",
        "DeviceGetMemoryInfo": SimpleNamespace(free=needed),
    }
    for name, answer in answers.items():
        monkeypatch.setattr(pynvml, f"nvml{name}", Mock(return_value=answer))
    monkeypatch.setattr(pynvml, "nvmlDeviceGetNvLinkState", link_state)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    free = dataclasses.replace(free_memory(), machine=1000 * GIB)
    assert shortage([spec], free) is None
    assert shortage([spec], dataclasses.replace(free, gpus=(needed - 1,) * 8)).needed == needed
