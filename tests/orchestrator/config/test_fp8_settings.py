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


def test_checks_allow_for_fp8_in_a_run_that_begins_with_it():
    assert not load(overrides=LAYOUT).consensus.allows_fp8
    assert load(overrides=[*LAYOUT, ONE_REPLICA]).consensus.allows_fp8
    assert load(overrides=[*LAYOUT, "local.dtype=fp8"]).consensus.allows_fp8, "a guest may have another type"


def test_replicas_of_other_types_may_not_check_one_in_fp8_without_allowing_for_it():
    strict = (ONE_REPLICA, "consensus.allows_fp8=false")
    with pytest.raises(ConfigError, match=r"local.overrides\[0\].dtype=fp8 .* consensus.allows_fp8=true"):
        load(overrides=[*LAYOUT, *strict])
    load(overrides=[*LAYOUT, *strict, "consensus.check_share=0"])
    load(overrides=["layout.stages=1", "layout.replicas=2", *strict])


@pytest.mark.parametrize("mesh", [{"has_ticket": True}, {"invitation_dir": "invitation"}])
def test_fp8_beside_other_sites_needs_a_run_that_allows_for_it(mesh):
    config = load(overrides=[*LAYOUT, "local.dtype=fp8", "consensus.allows_fp8=false"])
    config = replace(config, mesh=replace(config.mesh, **mesh))
    with pytest.raises(ConfigError, match=r"local.dtype=auto"):
        check_local(config)
    check_local(replace(config, consensus=replace(config.consensus, allows_fp8=True)))


def test_apples_gpu_is_refused():
    with pytest.raises(ConfigError, match=r"set local.dtype=auto"):
        load(overrides=["local.dtype=fp8", "local.device=mps"])


def test_only_a_run_in_fp8_needs_torchao(monkeypatch):
    monkeypatch.setattr(pretrained_start, "has_torchao", lambda: False)
    pretrained_start.check_libraries(load(overrides=["local.dtype=bf16"]))
    with pytest.raises(ConfigError, match="pip install 'torchao"):
        pretrained_start.check_libraries(load(overrides=["local.dtype=fp8"]))
