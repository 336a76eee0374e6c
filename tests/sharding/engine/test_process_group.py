"""Which device a rank and DeepSpeed select, and the first call between cards. CUDA and NCCL are replaced."""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path
from unittest import mock

import pytest

from sharding.devices import BusError
from sharding.engine import process_group
from tessera.calling_process import borrowed_process


@pytest.mark.parametrize(("device", "visible", "local_rank"), [("cuda", 1, 0), ("cuda", 2, 1), ("cpu", 0, 1)])
def test_deepspeed_is_told_the_gpu_that_the_rank_has_selected(
    device: str, visible: int, local_rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ray shows each shard one GPU; a benchmark without Ray sees all."""
    monkeypatch.delitem(sys.modules, "deepspeed.utils.groups", raising=False)  # it would keep the mock's group
    with (
        mock.patch.dict(os.environ),
        mock.patch.object(process_group, "dist", **{"is_initialized.return_value": False}),
        mock.patch("torch.cuda.device_count", return_value=visible),
        mock.patch("torch.cuda.set_device") as select,
    ):
        process_group.join_group(1, 2, str(tmp_path / "store"), device)
        assert (os.environ["RANK"], os.environ["LOCAL_RANK"]) == ("1", str(local_rank))
    assert select.call_args_list == ([mock.call(local_rank)] if device == "cuda" else [])


@pytest.mark.slow
def test_deepspeed_takes_the_engines_device_and_a_users_test_gets_its_own_back() -> None:
    process_group.import_deepspeed("cpu")
    from deepspeed.accelerator import get_accelerator, real_accelerator

    users = mock.Mock(**{"device_name.return_value": "cuda"})
    with mock.patch.object(real_accelerator, "ds_accelerator", users):
        with borrowed_process():
            process_group.import_deepspeed("cpu")
            assert get_accelerator().device_name() == "cpu"
        assert get_accelerator() is users


def check_bus(all_reduce: object) -> None:
    ranks = {"get_world_size.return_value": 2, "get_rank.return_value": 0}
    with mock.patch.object(process_group, "dist", all_reduce=all_reduce, **ranks):
        process_group.check_bus("cpu")


def test_a_first_collective_that_hangs_names_its_usual_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NCCL_P2P_DISABLE", raising=False)
    monkeypatch.setattr(process_group, "FIRST_COLLECTIVE_S", 0)
    released = threading.Event()
    with pytest.raises(BusError, match=r"has not ended .*IOMMU.*set NCCL_P2P_DISABLE=1"):
        check_bus(lambda _: released.wait(600))
    released.set()


def test_a_wrong_first_sum_is_refused_without_advice_that_was_followed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NCCL_P2P_DISABLE", "1")
    check_bus(lambda value: value.add_(2))
    with pytest.raises(BusError, match=r"wrong sum\. NCCL_P2P_DISABLE=1 has not helped"):
        check_bus(lambda value: value.add_(1))


def test_a_rank_keeps_nothing_of_the_launcher_that_has_started_ray(tmp_path):
    inherited = {
        "OMPI_COMM_WORLD_LOCAL_RANK": "0",
        "MV2_COMM_WORLD_RANK": "3",
        "PMI_SIZE": "8",
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "MASTER_ADDR": "node-1",
        "SM_TRAINING_ENV": "{}",
        "GLOO_DEVICE_TRANSPORT": "TCP_TLS",
        "NCCL_COMM_ID": "node-1:7000",
        "NCCL_NET": "IB",
    }
    replaced = {"RANK": "5", "LOCAL_WORLD_SIZE": "8", "GLOO_SOCKET_IFNAME": "ib0", "NCCL_SOCKET_IFNAME": "ib0"}
    chosen = {"NCCL_P2P_DISABLE": "1", "NCCL_DEBUG": "INFO", "NCCL_RUNTIME_CONNECT": "1", "SLURM_JOB_ID": "7"}
    with (
        mock.patch.dict(os.environ, inherited | replaced | chosen),
        mock.patch.object(process_group, "dist", **{"is_initialized.return_value": False}),
    ):
        process_group.join_group(1, 2, str(tmp_path / "store"), "cpu")
        assert not inherited.keys() & os.environ.keys()
        assert [os.environ[name].removesuffix("0") for name in replaced] == ["1", "2", "lo", "lo"]
        assert chosen.items() <= os.environ.items()
        assert os.environ["NCCL_CUMEM_HOST_ENABLE"] == "0"
