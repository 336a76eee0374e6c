"""The small models keep what matters of a run's settings."""

from __future__ import annotations

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.installation.run_configs import RUN_CONFIGS
from orchestrator.trial.arms import Role, arms_of
from orchestrator.trial.budget import largest_within
from orchestrator.trial.scale import WIDTHS, scale_of, size_of
from sharding.codecs.formats import Direction, message_format

LARGE = str(RUN_CONFIGS / "open_8b.yaml")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["open_8b", "open_small"])
def test_at_every_width_all_models_train_on_the_same_tokens_and_on_enough(name):
    config = load(str(RUN_CONFIGS / f"{name}.yaml"))
    for width in WIDTHS:
        scale = scale_of(config, width, replicas=3)
        arms = {arm.role: arm.config for arm in arms_of(config, scale)}
        assert {arm.train.num_microbatches * arm.train.microbatch_size for arm in arms.values()} == {scale.rows}
        whole = size_of(arms[Role.ROUNDS].model)
        assert scale.tokens >= 15 * whole and min(arms[Role.ROUNDS].layout.layers_per_stage) >= 2
        assert size_of(arms[Role.LAST_STAGE].model) * scale.stages == whole > size_of(arms[Role.NARROWER].model)
        assert arms[Role.ROUNDS].averaging == config.averaging


@pytest.mark.parametrize(
    ("settings", "channels"), [([], 8), (["model.subspace=0"], 8), (["model.subspace=0", "codec.ratio=5"], 96)]
)
def test_a_sent_channel_has_the_bits_that_it_has_in_the_run(settings, channels):
    def sent(config):
        formats = [message_format(config.codec, config.model, direction) for direction in Direction]
        return formats[0].kept, sum(format_.bits * format_.width / format_.kept for format_ in formats)

    config = load(LARGE, settings)
    assert sent(arms_of(config, scale_of(config, 96))[-1].config) == pytest.approx((channels, sent(config)[1]))


def test_the_budget_chooses_the_largest_scale_or_names_the_time_of_the_smallest():
    minutes = {"small": 10, "middle": 50, "large": 200}
    assert largest_within(60, list(minutes), minutes.get) == "middle"
    with pytest.raises(ConfigError, match="--minutes 15"):
        largest_within(1, list(minutes), minutes.get)
