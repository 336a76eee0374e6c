"""The small models keep what matters of a run's settings."""

from __future__ import annotations

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.planning.trial.arms import Role, arms_of
from orchestrator.planning.trial.budget import largest_within
from orchestrator.planning.trial.scale import WIDTHS, scale_of, size_of
from sharding.codecs.formats import Direction, message_format

LARGE = str(RUN_CONFIGS / "open_3b.yaml")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["open_3b", "open_8b", "open_small"])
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


@pytest.mark.parametrize(("settings", "channels"), [(["codec.ratio=6"], 96)])
def test_a_sent_value_has_the_bits_that_it_has_in_the_run(settings, channels):
    def sent(config):
        formats = [message_format(config.codec, config.model, direction) for direction in Direction]
        return formats[0].kept, sum(format_.code_bits(config.train.seq_len) for format_ in formats)

    config = load(LARGE, settings)
    small = arms_of(config, scale_of(config, 96))[-1].config
    assert sent(small) == pytest.approx((channels, sent(config)[1]), rel=0.03)


def test_channels_predicted_ids_and_the_embeddings_rate_shrink_with_the_model():
    config = load(LARGE, ["codec.ratio=18"])
    small = arms_of(config, scale_of(config, 48))[-1].config
    assert message_format(small.codec, small.model, Direction.FORWARD).kept == 16
    assert small.codec.predicted_ids == 256 + 69
    assert small.optimizer.embedding_lr_ratio == pytest.approx(48**0.5, rel=0.02)


def test_the_budget_chooses_the_largest_scale_or_names_the_time_of_the_smallest():
    minutes = {"small": 10, "middle": 50, "large": 200}
    assert largest_within(60, list(minutes), minutes.get) == "middle"
    with pytest.raises(ConfigError, match="--minutes 15"):
        largest_within(1, list(minutes), minutes.get)
