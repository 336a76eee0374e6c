"""The user's settings for DeepSpeed are added to ours, and mistakes in them are found before a run starts."""

from __future__ import annotations

import re
from typing import Any

import pytest

from sharding.local_config import LocalConfig
from sharding.zero.deepspeed_config import check_conflicts, check_values, deepspeed_config

pytestmark = pytest.mark.usefixtures("one_rank")


def test_settings_are_added_section_by_section() -> None:
    added = {"zero_optimization": {"overlap_comm": True, "reduce_bucket_size": 5}, "prescale_gradients": True}
    config = deepspeed_config(LocalConfig(zero_stage=2, deepspeed=added), "fp32")
    assert config["zero_optimization"] == {"stage": 2, "overlap_comm": True, "reduce_bucket_size": 5}
    assert config["prescale_gradients"] is True and config["gradient_clipping"] == 0.0


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"zero_optimization": {"stage": 3}}, "zero_optimization.stage, which conflicts with local.zero_stage."),
        ({"optimizer": {"type": "Adam"}}, "optimizer, which conflicts with optimizer.name."),
        ({"bf16": {"enabled": True}}, "bf16, which conflicts with local.dtype."),
        (
            {"zero_optimization": {"offload_param": {"device": "nvme"}}},
            "zero_optimization.offload_param.device, which conflicts with local.offload.",
        ),
    ],
)
def test_a_setting_that_tessera_decides_is_refused(given: dict[str, Any], says: str) -> None:
    with pytest.raises(ValueError, match=r"^local\.deepspeed has ") as caught:
        check_conflicts(given, "local.deepspeed")
    assert says in str(caught.value)


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"zero_optimisation": {"overlap_comm": True}}, "DeepSpeed has no setting zero_optimisation"),
        ({"zero_optimization": {"overlap_com": True}}, "DeepSpeed refuses overlap_com=True"),
        ({"zero_optimization": {"reduce_bucket_size": -4}}, "DeepSpeed refuses reduce_bucket_size=-4"),
        ({"zero_optimization": {"overlap_comm": "soon"}}, "DeepSpeed refuses overlap_comm=soon"),
        ({"comms_logger": {"enabled": "soon"}}, "DeepSpeed refuses enabled=soon"),
    ],
)
def test_a_mistake_is_reported_in_one_sentence(given: dict[str, Any], says: str) -> None:
    with pytest.raises(ValueError, match=r"^local\.deepspeed: ") as caught:
        check_values(LocalConfig(deepspeed=given), "local.deepspeed")
    assert says in str(caught.value) and "\n" not in str(caught.value)


def test_common_settings_are_accepted() -> None:
    given = {
        "zero_optimization": {"overlap_comm": True, "contiguous_gradients": True, "sub_group_size": 1e9},
        "communication_data_type": "fp32",
        "prescale_gradients": False,
        "wall_clock_breakdown": True,
        "steps_per_print": 10,
        "flops_profiler": {"enabled": False},
        "comms_logger": {"enabled": False},
        "aio": {"block_size": 1048576},
    }
    check_values(LocalConfig(deepspeed=given), "local.deepspeed")


def test_offloaded_parameters_are_not_pinned_under_wsl(monkeypatch):
    monkeypatch.setattr("sharding.zero.deepspeed_config.may_pin", lambda: False)
    zero = deepspeed_config(LocalConfig(zero_stage=3, offload="cpu"), "fp32")["zero_optimization"]
    assert not zero["offload_param"]["pin_memory"] and not zero["offload_optimizer"]["pin_memory"]


TRAINER_FILE = {
    "fp16": {"enabled": "auto", "loss_scale": 0, "initial_scale_power": 16},
    "bf16": {"enabled": "auto"},
    "zero_optimization": {
        "stage": "auto",
        "overlap_comm": True,
        "reduce_bucket_size": "auto",
        "stage3_prefetch_bucket_size": "auto",
        "stage3_param_persistence_threshold": "auto",
    },
    "gradient_accumulation_steps": "auto",
    "gradient_clipping": "auto",
    "train_batch_size": "auto",
    "train_micro_batch_size_per_gpu": "auto",
    "steps_per_print": "auto",
}


@pytest.mark.parametrize("stage", [0, 3])
def test_auto_keeps_every_value_of_tessera(stage):
    local = LocalConfig(zero_stage=stage, deepspeed=TRAINER_FILE)
    expected = deepspeed_config(LocalConfig(zero_stage=stage), "bf16")
    expected["zero_optimization"]["overlap_comm"] = True
    assert deepspeed_config(local, "bf16") == expected
    assert expected["zero_optimization"]["reduce_bucket_size"] == 250_000
    check_conflicts(TRAINER_FILE, "local.deepspeed")
    check_values(local, "local.deepspeed")


def test_all_conflicts_are_named_at_once():
    given = TRAINER_FILE | {
        "optimizer": {"type": "AdamW", "params": {"lr": "auto"}},
        "scheduler": {"type": "WarmupLR"},
        "zero_optimization": {"stage": 3, "offload_param": {"device": "cpu"}},
    }
    with pytest.raises(ValueError, match="Remove them there, or write auto") as caught:
        check_conflicts(given, "local.deepspeed")
    named = re.findall(r"(\S+), which conflicts", str(caught.value))
    assert named == ["zero_optimization.stage", "zero_optimization.offload_param.device", "optimizer", "scheduler"]
