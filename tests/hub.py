"""Real models. A test that needs one is skipped if it is neither in the cache nor on the Hub."""

from __future__ import annotations

from functools import cache

import pytest
import yaml

from sharding.pretrained.hub import PretrainedError, model_file


@cache
def _is_there(name, file):
    try:
        return model_file(name, "", file, required=True) is not None
    except PretrainedError:
        return False


def real_model(name="HuggingFaceTB/SmolLM2-135M", file="model.safetensors"):
    """Return the name of a model of which the test needs this file."""
    if not _is_there(name, file):
        pytest.skip(f"the Hub does not give {name}")
    return name


def loadable(path):
    """Return the path of a run config as text. One with a pretrained model takes its sizes from the Hub."""
    if name := yaml.safe_load(path.read_text())["model"].get("pretrained"):
        real_model(name, "config.json")
    return str(path)
