"""The doctor's all-reduce between cards. `tests/sharding/gpu/test_hollow_card.py` runs it over torch's NCCL backend."""

from __future__ import annotations

import io
import json
import multiprocessing
import os
from unittest import mock

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.doctor import bus_trial, device_proof
from orchestrator.run.doctor import machine as machine_checks
from orchestrator.run.doctor.bus_trial import Bus, bus_gbps, measure_bus
from sharding.local_config import LocalConfig
from sharding.measurement.nvidia import Card, Driver

DETOUR = "NCCL_P2P_DISABLE"
HANGS = Bus(2, problem="an all-reduce hangs", is_broken=True)
FULL = Bus(2, problem="out of memory")


@pytest.fixture
def machine(monkeypatch, tmp_path):
    """Return a function that sets a machine's cards, and what its bus does with and without direct transfers."""

    def arrange(direct, through_host=None, cards=2, slices=()):
        measure = mock.Mock(side_effect=lambda _, variables: through_host if variables else direct)
        driver = Driver("580.1", (13, 0), (Card("A100", "GPU-a", (8, 0), 1),) * cards, slices)
        monkeypatch.setattr(bus_trial, "measure_bus", measure)
        monkeypatch.setattr(device_proof, "find_driver", lambda: driver)
        return measure

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(device_proof, "results_of", lambda *_: [])
    monkeypatch.setattr(device_proof, "results_of_each", lambda *_: [])
    monkeypatch.setattr(device_proof, "may_have_cards", lambda: True)
    with mock.patch.dict(os.environ):
        os.environ.pop(DETOUR, None)
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
        yield arrange


def doctor(**local):
    output = io.StringIO()
    code = device_proof.show_proof(LocalConfig(**local), as_json=False, console=PlainConsole(file=output))
    return code, output.getvalue()


def join():
    output = io.StringIO()
    device_proof.check_own_devices(load(None, ["local.data_parallel=2"]), PlainConsole(file=output))
    return output.getvalue()


@pytest.mark.parametrize(("ranks", "gbps"), [(2, 80), (4, 120), (8, 140)])
def test_the_bandwidth_is_that_of_nccl_tests(ranks, gbps):
    assert bus_gbps(10**9, 0.1, ranks) == pytest.approx(gbps)


def test_a_good_bus_is_measured_once_and_gives_the_line_for_the_plan(machine):
    measure = machine(Bus(4, 187.0), cards=4)
    code, output = doctor()
    assert code == 0 and "\n  gpus: 4\n  bus_gbps: 187\n" in output
    assert measure.call_args_list == [mock.call(4, {})]
    (trial,) = json.loads(device_proof.REPORT.read_text())["trials"]
    assert trial["measured"] == {"cards": 4, "bus_gbps": 187}


def test_only_the_cards_of_one_participant_are_tried(machine):
    measure = machine(Bus(2, 187.0), cards=4)
    doctor(tensor_parallel=2)
    assert measure.call_args_list == [mock.call(2, {})]


@pytest.mark.parametrize(("cards", "device"), [(1, "auto"), (2, "cpu")])
def test_without_two_cards_there_is_no_such_trial(machine, cards, device):
    measure = machine(HANGS, cards=cards)
    assert doctor(device=device)[0] == 0 and not measure.called


def test_slices_of_a_card_are_not_tried(machine):
    os.environ["CUDA_VISIBLE_DEVICES"] = "MIG-1,MIG-2"
    measure = machine(HANGS, cards=1, slices=tuple(Card("A100 MIG", f"MIG-{n}", (8, 0), 1) for n in (1, 2)))
    code, output = doctor()
    assert code == 0 and "skipped" in output and not measure.called


@pytest.mark.parametrize(("direct", "said"), [(HANGS, "hangs"), (Bus(2, 0.3), "crawls at 0.3")])
def test_direct_transfers_that_fail_are_named_and_a_guest_does_without_them(machine, direct, said):
    machine(direct, Bus(2, 60.0))
    code, output = doctor()
    assert code == 1 and said in output and f"It works with {DETOUR}=1" in output and "bus_gbps: 60\n" in output
    assert DETOUR not in os.environ
    assert f"{DETOUR}=1" in join() and os.environ[DETOUR] == "1"


def test_a_bus_that_is_slow_either_way_is_no_fault(machine):
    machine(Bus(2, 3.0), Bus(2, 4.0))
    assert doctor()[0] == 0 and "Warning" not in join()


def test_a_guest_whose_bus_hangs_either_way_is_refused(machine):
    machine(HANGS, HANGS)
    with pytest.raises(ConfigError, match=f"hangs, also with {DETOUR}=1. Use one GPU"):
        join()


def test_a_full_card_is_only_a_warning(machine):
    machine(FULL, FULL)
    assert "could not be checked: out of memory" in join() and DETOUR not in os.environ


def test_a_card_that_was_full_only_for_the_first_try_does_not_turn_direct_transfers_off(machine):
    machine(FULL, Bus(2, 60.0))
    assert "could not be checked" in join() and DETOUR not in os.environ


def test_the_users_own_variable_is_not_tried_twice(machine):
    os.environ[DETOUR] = "1"
    measure = machine(HANGS)
    assert doctor()[0] == 1 and measure.call_count == 1


@pytest.mark.slow
@pytest.mark.connected
def test_real_processes_add_up_and_are_timed(monkeypatch):
    monkeypatch.setattr(bus_trial, "MESSAGE_BYTES", 1 << 20)
    bus = measure_bus(2, {}, "cpu")
    assert bus.gbps > 0 and not bus.problem


def test_processes_that_do_not_start_are_ended_and_do_not_blame_the_bus(monkeypatch):
    monkeypatch.setattr(bus_trial, "START_S", 0)
    before = set(multiprocessing.active_children())
    bus = measure_bus(2, {}, "cpu")
    assert "have not started" in bus.problem and not bus.is_broken
    assert set(multiprocessing.active_children()) <= before


@pytest.mark.parametrize(
    ("settings", "cards", "free_mib", "is_enough"),
    [
        (["local.data_parallel=8", "train.microbatch_size=8"], 0, 1024, False),
        (["local.data_parallel=8", "train.microbatch_size=8"], 0, 4096, True),
        (["local.data_parallel=8", "train.microbatch_size=8", "local.device=cpu"], 8, 1024, True),
        ([], 8, 1024, False),  # a lab, whose degrees are planned later
        ([], 1, 1024, True),
    ],
)
def test_shared_memory_has_room_for_each_pair_of_gpus(settings, cards, free_mib, is_enough, monkeypatch, tmp_path):
    monkeypatch.setattr(machine_checks, "SHARED_MEMORY", tmp_path)
    monkeypatch.setattr(machine_checks, "find_driver", lambda: mock.Mock(visible_cards=lambda: [0] * cards))
    monkeypatch.setattr("shutil.disk_usage", lambda _: mock.Mock(free=free_mib << 20))
    remedies = [one.remedy for one in machine_checks.check_shared_memory(load(None, settings))]
    assert remedies == ([] if is_enough else ["In Docker, set --shm-size=4g"])
