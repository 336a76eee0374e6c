"""Architectures of transformers train from their configs as a plain loop over the library's own model does."""

from __future__ import annotations

from pathlib import Path

import pytest

import tessera.testing
from tests.api.new_models import RUN, plain_run, write_files
from tests.sharding.generic.conftest import in_own_folder  # noqa: F401 (a fixture)
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]


@pytest.mark.parametrize("family", ["gemma3", "qwen3_moe", "mixtral", "deepseek_v3"])
def test_three_stages_with_two_replicas_and_a_kill_equal_the_plain_loop_and_so_does_the_export(family):
    write_files(family)
    plain = plain_run()
    result = tessera.testing.simulate(None, [*RUN, "checkpoint.url=saved"], faults="kill stage-1/0 at step 7")
    assert result.losses == pytest.approx(plain.losses, abs=1e-5)
    assert plain.losses[-1] < plain.losses[0] - 1
    assert plain.loss_of_export("saved") == pytest.approx(result.validation_loss, abs=1e-5)


def test_a_resume_needs_only_the_checkpoint_and_may_have_another_layout():
    write_files("gemma3")
    saving = ["layout.replicas=1", "checkpoint.url=saved", "checkpoint.interval=2", "checkpoint.keep_last=9"]
    whole = tessera.testing.simulate(None, [*RUN, *saving, "train.steps=4"])
    resuming = ["checkpoint.resume=saved", "checkpoint.resume_commit=2", "layout.stages=2"]
    write_files("gemma3", head_dim=4)
    with pytest.raises(tessera.ConfigError, match="has other layers"):
        tessera.testing.simulate(None, [*resuming, "model.config=config.json"])
    write_files("gemma3", sliding_window=8)
    edited = tessera.testing.simulate(None, [*resuming, "model.config=config.json"])
    assert "sliding_window in model.config" in str(edited.report["events"])
    Path("config.json").unlink()
    for named in ([], ["model.config=config.json"]):
        assert tessera.testing.simulate(None, [*resuming, *named]).losses == pytest.approx(whole.losses[2:], abs=1e-6)
