"""A run whose plans or decisions would not fit into a message is refused at the start."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from orchestrator.config.checks import check
from orchestrator.config.run_config import ConfigError, RunConfig


def check_with(replicas: int = 2, **train: int) -> None:
    config = RunConfig()
    check(replace(config, train=replace(config.train, **train), layout=replace(config.layout, replicas=replicas)))


def test_too_many_microbatches_are_refused_with_the_number_that_fits() -> None:
    with pytest.raises(ConfigError, match=r"Use at most \d+") as refused:
        check_with(num_microbatches=100_000)
    most = int(re.findall(r"at most (\d+)", str(refused.value))[0])
    check_with(num_microbatches=most)
    with pytest.raises(ConfigError, match=f"Use at most {most},"):
        check_with(num_microbatches=most + 1)


def test_the_setting_that_is_too_large_is_named() -> None:
    with pytest.raises(ConfigError, match="4,000 participants"):
        check_with(replicas=1000)
    with pytest.raises(ConfigError, match="validation_microbatches=50000"):
        check_with(validation_microbatches=50_000)
