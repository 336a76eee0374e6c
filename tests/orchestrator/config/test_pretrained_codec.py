"""Which codecs a run from a pretrained model may have."""

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from tests.sharding.pretrained.models import save_model


@pytest.fixture(scope="module")
def settings(tmp_path_factory):
    folder = save_model(tmp_path_factory.mktemp("model"), "smollm2")
    return [f"model.pretrained={folder}", "layout.stages=2", "layout.max_model_share=1"]


@pytest.mark.parametrize("chosen", ["codec.name=transform", "codec.overrides=[{who: boundary-0, name: transform}]"])
def test_transform_without_a_ratio_is_4x_for_pretrained_weights(settings, chosen):
    assert load(None, [*settings, chosen]).codec.at(0).ratio == 4


@pytest.mark.parametrize(
    ("chosen", "named"),
    [
        (["codec.name=transform", "codec.ratio=16"], "codec.ratio=16"),
        (["codec.overrides=[{who: boundary-0, name: transform, ratio: 8.5}]"], "boundary-0 has ratio=8.5"),
        (["codec.ratio=64", "codec.overrides=[{who: boundary-0, name: transform}]"], "codec.ratio=64"),
    ],
)
def test_a_ratio_that_would_destroy_pretrained_weights_is_refused(settings, chosen, named):
    with pytest.raises(ConfigError, match=f"{named}.*need all their channels"):
        load(None, [*settings, *chosen])
