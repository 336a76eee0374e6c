"""A worth is read from the plain models, or not at all."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest
from pydantic import TypeAdapter

from benchmarks.quality.open_run.display import loss_table, plot, sample_table
from orchestrator.environment.output.console import PlainConsole
from orchestrator.planning.trial.arms import Role
from orchestrator.planning.trial.results import Results, Trained
from orchestrator.planning.trial.scale import Scale

SIZES = {"plain": 800, "reseeded": 800, "last_stage": 200, "shallower": 100, "narrower": 400, "boundaries": 800}
LOSSES = {"plain": 2.0, "reseeded": 2.01, "last_stage": 2.2, "shallower": 2.4, "narrower": 2.15, "boundaries": 2.1}


def results(**losses):
    trainings = [Trained(Role(role), role, SIZES.get(role, 800), loss, "") for role, loss in (LOSSES | losses).items()]
    return Results(Scale(64, 8, 4, 2, 512, 64, 32, 1000), trainings)


@pytest.mark.parametrize(
    ("loss", "worth"),
    [(1.9, "1.00"), (2.0, "1.00"), (2.1, "0.50"), (2.2, "0.25"), (2.3, "0.18"), (3, "less than 0.12")],
)
def test_the_worth_lies_between_the_plain_models_and_is_never_extrapolated(loss, worth):
    assert f"a plain model of {worth} times the size" in results(boundaries=loss).sentence


def test_a_narrower_model_counts_where_it_is_the_smallest_that_reaches_the_loss():
    assert "0.71" in results(boundaries=2.05).sentence
    assert "0.50" in results(boundaries=2.05, narrower=2.05).sentence


def test_the_sentence_is_about_all_settings_together():
    assert "0.25" in results(rounds=2.2, frozen=2.3).sentence


@pytest.mark.parametrize(
    ("losses", "words"),
    [
        ({"reseeded": 1.94}, "too close"),
        ({"reseeded": 2.0, "last_stage": 2.01}, "too close"),
        ({"shallower": 2.19}, "too close"),
        ({"narrower": 1.99}, "too close"),
        ({"last_stage": None}, "A plain model has diverged"),
        (dict.fromkeys(LOSSES), "A plain model has diverged"),
        ({"boundaries": None}, "with these settings has diverged"),
    ],
)
def test_what_cannot_be_judged_gets_no_figure(losses, words):
    found = results(**losses)
    assert json.loads(json.dumps(found.as_json(), allow_nan=False))["worth"] == {"boundaries": None}
    assert not any(loss_table(found).columns[-1].cells)
    assert words in "".join(ElementTree.fromstring(plot(found)).itertext())


def test_stored_results_give_their_answer_again():
    stored = (Path(__file__).parents[3] / "releases" / "trial" / "trial.json").read_text()
    assert TypeAdapter(Results).validate_json(stored).as_json() == json.loads(stored)


def test_what_a_model_writes_stays_text():
    found = results()
    trainings = [replace(trained, sample="[/bold] \x1b[2J") for trained in found.trainings]
    console = PlainConsole()
    with console.capture() as printed:
        console.print(sample_table(replace(found, trainings=trainings)))
    assert "[/bold] [2J" in printed.get()
