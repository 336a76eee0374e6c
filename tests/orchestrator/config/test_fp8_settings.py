"""`local.dtype=fp8` is refused before the run wherever it could not work."""

from __future__ import annotations

from dataclasses import replace

import pytest

from orchestrator.config.loading import load
from orchestrator.config.local_checks import check_local
from orchestrator.config.run_config import ConfigError
from orchestrator.run.preparation import pretrained_start

ONE_REPLICA = "local.overrides=[{who: stage-0/1, dtype: fp8}]"
LAYOUT = ("layout.stages=2", "layout.replicas=2")


def test_replicas_of_other_types_may_not_check_the_passes_of_one_in_fp8():
    with pytest.raises(ConfigError, match=r"local.overrides\[0\].dtype=fp8 .* consensus.check_share=0"):
        load(overrides=[*LAYOUT, ONE_REPLICA])
    load(overrides=[*LAYOUT, ONE_REPLICA, "consensus.check_share=0"])
    load(overrides=["layout.stages=1", "layout.replicas=2", ONE_REPLICA])
    everywhere = load(overrides=[*LAYOUT, "local.dtype=fp8"])
    with pytest.raises(ConfigError, match=r"local.dtype=auto"):
        check_local(replace(everywhere, mesh=replace(everywhere.mesh, has_ticket=True)))


def test_apples_gpu_is_refused():
    with pytest.raises(ConfigError, match=r"set local.dtype=auto"):
        load(overrides=["local.dtype=fp8", "local.device=mps"])


def test_only_a_run_in_fp8_needs_torchao(monkeypatch):
    monkeypatch.setattr(pretrained_start, "has_torchao", lambda: False)
    pretrained_start.check_libraries(load(overrides=["local.dtype=bf16"]))
    with pytest.raises(ConfigError, match="pip install 'torchao"):
        pretrained_start.check_libraries(load(overrides=["local.dtype=fp8"]))
