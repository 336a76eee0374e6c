"""A run whose plans or decisions would not fit into a message is refused at the start."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from orchestrator.config.checks import check
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.config import AveragingConfig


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


def test_a_round_with_too_many_microbatches_is_refused_with_the_interval_that_fits() -> None:
    def check_interval(interval: int) -> None:
        config = RunConfig(averaging=AveragingConfig(interval))
        check(replace(config, train=replace(config.train, num_microbatches=2000)))

    with pytest.raises(ConfigError, match=r"an interval of at most \d+") as refused:
        check_interval(1000)
    most = int(re.findall(r"at most (\d+)", str(refused.value))[0])
    assert most >= 64
    check_interval(most)
    with pytest.raises(ConfigError, match=f"at most {most},"):
        check_interval(most + 1)
