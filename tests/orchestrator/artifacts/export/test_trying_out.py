"""The last lines of a finished run: what its model writes, and the command to export it."""

from __future__ import annotations

import dataclasses
import shlex

import pytest

from orchestrator.artifacts.export.generation import load_model
from orchestrator.cli.main import main
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.trying_out import ANSWER_TOKENS, show_model_in_use
from sharding.model.sampling import GREEDY
from tests.orchestrator.artifacts.export.runs import base_model, loaded, train

pytestmark = pytest.mark.slow


def last_lines(config, url):
    console = PlainConsole(record=True, width=1000)
    show_model_in_use(dataclasses.replace(config, checkpoint=dataclasses.replace(config.checkpoint, url=url)), console)
    return console.export_text().splitlines()


def test_a_fine_tuning_shows_answers_before_and_after_and_a_command_that_exports_it():
    settings = (f"model.pretrained={base_model('smollm2')}", "model.lora_rank=4", "telemetry.prompts=['[/b] Who?']")
    lines = last_lines(train(*settings, steps=8, url="my models").config, "my models")
    models = (load_model("my models", trained=trained) for trained in (False, True))
    before, after = ("".join(one.stream("[/b] Who?", max_tokens=ANSWER_TOKENS, sampling=GREEDY)) for one in models)
    assert before != after
    shown = [line.split() for line in lines[lines.index("[/b] Who?") + 1 :][:2]]
    assert shown == [["before:", *before.split()], ["after:", *after.split()]]
    assert main(shlex.split(lines[-1].partition("tessera ")[2])) == 0
    assert loaded("my-model").config.tie_word_embeddings


def test_a_model_that_cannot_write_is_one_line_before_the_commands():
    config = train("model.num_layers=2", "telemetry.prompts=[def]").config
    assert last_lines(config, "kept")[2].startswith("  def")
    first, *_, last = last_lines(config, "elsewhere")
    assert first.startswith("The model cannot write here: ") and last.endswith("tessera export elsewhere my-model")
