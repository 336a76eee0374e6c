"""Each kind of GPU trains beside a replica on the CPU and serves, in the trials of `tessera doctor --device`."""

from __future__ import annotations

import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch

from benchmarks.devices.pretended_gpu import APPLE_GPU, RADEON, Card
from orchestrator.planning import doctor_hooks
from orchestrator.planning.machines.known_cards import card_of
from orchestrator.run.doctor import device_trials
from orchestrator.run.doctor.device_proof import FULL, SHORT
from orchestrator.run.doctor.device_trials import Replica, run_trials
from sharding import accelerators
from sharding.devices import Device
from sharding.engine import weight_update
from sharding.local_config import LocalConfig
from sharding.measurement import amd
from sharding.model import blocks
from sharding.optimizers import reproducible, unknown_moments
from tests.sharding.gpu.processes import on_gpus

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]


def device_side(gpu, rank, rendezvous, partner, folder, names, plant):
    vars(device_trials).update(TIMED_MODEL=device_trials.MODEL, TIMED_TOKENS=8, TIMED_S=0)
    if plant:
        plant()
    with gpu.counting() as counts:
        results = list(run_trials(Replica(LocalConfig(device=gpu.card.device.type), partner, False, folder), names))
    assert counts.operations
    return results, counts


@pytest.fixture
def trials(tmp_path_factory):
    """Return a function that runs trials on a pretended card, with this process as the replica on the CPU."""

    def run(card, names, plant=None):
        ours, theirs = multiprocessing.Pipe()
        with ThreadPoolExecutor(1) as pool, ours:
            device = pool.submit(on_gpus, device_side, theirs, tmp_path_factory.mktemp("gpu"), names, plant, card=card)
            device.add_done_callback(lambda _: theirs.close())
            list(run_trials(Replica(LocalConfig(device="cpu"), ours, True, tmp_path_factory.mktemp("cpu")), names))
            return device.result()[0]

    return run


@pytest.mark.parametrize(
    ("card", "names", "dtype"), [(APPLE_GPU, FULL, "bf16"), (RADEON, (*SHORT, "speed"), "fp32")], ids=["apple", "rocm"]
)
def test_a_gpu_trains_beside_a_cpu_with_equal_hashes_and_serves(trials, card, names, dtype):
    """In the other trials a Radeon runs the same code as NVIDIA's cards, which `test_training.py` covers."""
    results, _ = trials(card, names)
    assert [f"{one.name}: {one}" for one in results if one.verdict != "ok"] == []
    assert {one.differences["weights' hash"] for one in results if "loss" in one.differences} == {0}
    assert (results[-1].measured["device"], results[-1].measured["type"]) == (card.name, dtype)


def update_on_apples_gpu():
    accelerators.APPLE.updates_exactly = True


def give_apple_streams():
    accelerators.APPLE.has_streams = True


@pytest.mark.parametrize(("plant", "error"), [(update_on_apples_gpu, "no float64"), (give_apple_streams, "no pinned")])
def test_apples_gpu_fails_if_it_is_taken_for_nvidias(trials, plant, error):
    (result,), _ = trials(APPLE_GPU, ["local steps"], plant)
    assert result.verdict == "failed" and error in result.error


def judge_amd_by_capability():
    accelerators.AMD = accelerators.NVIDIA


@pytest.mark.parametrize("plant", [None, judge_amd_by_capability])
def test_a_radeon_gets_slow_kernels_only_if_it_is_taken_for_nvidias(trials, plant):
    _, counts = trials(RADEON, ["check of work"], plant)
    assert (torch.bfloat16 in counts.product_flops) == bool(counts.unfused_attention) == bool(plant)


def attend_to_later_tokens():
    blocks.causal_attention = lambda *qkv: torch.nn.functional.scaled_dot_product_attention(*qkv, enable_gqa=True)


def round_updates_differently():
    real = weight_update.update_elements

    def update(rule, factors, weights, *others):
        real(rule, factors, weights, *others)
        weights[:1].view(torch.int32).bitwise_xor_(1)

    weight_update.update_elements = update


@pytest.mark.parametrize(
    ("plant", "wrong"),
    [(attend_to_later_tokens, ["gradient", "gradient"]), (round_updates_differently, ["weights' hash", None])],
)
def test_a_card_that_computes_wrongly_is_found(trials, plant, wrong):
    results, _ = trials(Card(), ["two stages", "check of work"], plant)
    for result, what in zip(results, wrong, strict=True):
        assert what in result.wrong if what else result.verdict == "ok", result


def list_cards(*_):
    return amd.listed_by_torch()


def test_ray_and_the_memory_check_learn_of_amds_cards_from_torch(monkeypatch):
    from actors.shards.memory_fit import free_memory
    from orchestrator.run.local.local_cluster import gpu_count

    (listed,) = on_gpus(list_cards, card=Card("RX 7900", (11, 0), 20 << 30, visible=2, backend="rocm"))
    monkeypatch.setattr(amd, "has_rocm_torch", lambda: True)
    with mock.patch("subprocess.check_output", return_value=f"a library's warning\n{listed}\n"):
        assert (gpu_count(), free_memory().gpus, free_memory().has_bf16) == (2, (20 << 30,) * 2, True)


def test_a_card_takes_the_open_runs_path_with_muon_in_bf16_and_stays_within_its_plan(trials):
    (path, plan), counts = trials(Card(), ["open run", "open run's plan"])
    assert (path.verdict, plan.verdict) == ("ok", "ok"), (path, plan)
    assert 0 < plan.measured["card_mb"] <= plan.measured["planned_card_mb"]
    paths = ("tokens_per_s", "compiled_tokens_per_s", "planned_tokens_per_s", "share_of_peak", "compiled_share_of_peak")
    assert all(plan.measured[name] > 0 for name in paths), plan
    assert counts.calls["baddbmm"] and not counts.calls["_int_mm"]
    assert not any(place.startswith("stopwatch") for place in counts.waits_at)


def peaks_of_a_first_moment(gpu, rank, rendezvous):
    reproducible.CHUNK["cuda"] = 1 << 12
    table = torch.ones(1 << 20, device="cuda")
    with gpu.counting() as whole:
        table.mean(dtype=torch.float64)
    with gpu.counting() as in_blocks:
        assert unknown_moments.typical_square(table, 2.0) == 4.0
    return [round(counts.peak_bytes / len(table)) for counts in (whole, in_blocks)]


def test_the_mock_counts_the_copy_for_a_wider_mean_and_the_first_inner_step_makes_none():
    assert on_gpus(peaks_of_a_first_moment) == [[12, 4]]


def test_the_doctor_knows_a_card_by_the_name_that_its_driver_gives():
    engine = mock.Mock(device="cpu", computes_on=Device("NVIDIA H100 80GB HBM3", "bf16"))
    assert doctor_hooks._as_planned(engine, 1.0).card == card_of("h100", bf16=True)
