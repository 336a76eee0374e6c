"""The study's command for six versions trains with the settings that its figures had."""

from __future__ import annotations

import argparse
import re
import shlex

import pytest

from benchmarks.weeks import command, one_process_club
from tests.docs.pages import ROOT


class ModelNeededError(Exception):
    """The benchmark has its config, and would now download the model."""


def trained_config(arguments, monkeypatch):
    configs = []
    load = one_process_club.load

    def load_and_stop(*given, **named):
        configs.append(load(*given, **named))
        raise ModelNeededError

    monkeypatch.setattr("orchestrator.config.pretrained._model_settings", lambda config: {"model.max_positions": 2048})
    monkeypatch.setattr(one_process_club, "load", load_and_stop)
    parser = argparse.ArgumentParser()
    command.options(parser)
    with pytest.raises(ModelNeededError):
        command.run(parser.parse_args(arguments))
    return configs[0]


@pytest.mark.slow
def test_the_published_command_has_no_similar_questions_and_the_plain_one_has(monkeypatch):
    study = (ROOT / "benchmarks" / "studies" / "fine_tuning.md").read_text()
    published = re.search(r"`scripts/bench weeks(.*?)`", study)[1]
    with monkeypatch.context() as patch:
        assert not trained_config(shlex.split(published), patch).train.similar_questions
    assert trained_config([], monkeypatch).train.similar_questions
