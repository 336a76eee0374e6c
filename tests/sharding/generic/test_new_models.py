"""Stages that start from the config of an architecture of transformers."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
import transformers

from benchmarks.families.chain import Chain
from benchmarks.families.equality import SAMPLES, SETTINGS
from benchmarks.families.tiny_models import FAMILIES, tiny_config
from orchestrator.artifacts.export.export import export_model
from orchestrator.config.loading import load
from orchestrator.run.preparation.resolve import resolve_data
from sharding.generic.library import quietly
from sharding.model.stage import build_stage, whole_model
from sharding.plan.partition import partition
from tests.api import plain_transformers as plain
from tests.api.plain_training import write_text
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
REFUSED = ("gemma3n_text", "gemma4/e2b")
USUAL = ("gpt2", "granitemoehybrid")
"""One scales its matrices by depth and has a table of positions. The other has Mamba and experts."""
ALL = [
    pytest.param(family, marks=() if family in USUAL else pytest.mark.large)
    for family in ("gpt2", *FAMILIES)
    if family not in REFUSED
]
SEPARATOR = ord("\n")


def config_of(family, *settings):
    write_text(Path())
    with quietly():
        tiny_config(family).to_json_file("config.json")
    return resolve_data(load(None, ["model.config=config.json", "data.source=text.txt", *SETTINGS, *settings]))


def exported(chain):
    export_model(chain.saved(Path("saved")), Path("exported"), overwrite=True)
    with quietly():
        return plain.load("exported")


def microbatches(samples):
    return [(ids[:, :-1].contiguous(), ids[:, 1:].contiguous()) for ids in samples]


def assert_drawn_alike(found, wanted, name):
    if name.endswith("tid2eid"):  # transformers would send every token to the first expert
        assert len(found.unique()) == 4 and all(len(row.unique()) == len(row) for row in found)
        return
    if len(wanted.unique()) == 1 or len(found.unique()) == 1:
        assert torch.equal(found, wanted), name
        return
    error = 5 * float(max(found.std(), wanted.std())) / wanted.numel() ** 0.5  # several standard errors
    assert float(found.mean()) == pytest.approx(float(wanted.mean()), abs=2 * error), name
    assert float(found.std()) == pytest.approx(float(wanted.std()), abs=error), name


@pytest.mark.parametrize("family", ALL)
def test_a_family_begins_as_in_transformers_and_trains_alike_with_zero_3_and_recomputation(family):
    config = config_of(family)
    chain = Chain(config)
    ours = exported(chain).state_dict()
    with quietly(), torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        theirs = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained("exported"))
    for name, wanted in theirs.state_dict().items():
        assert_drawn_alike(ours[name].float(), wanted.float(), name)

    sharded = Chain(replace(config, local=replace(config.local, zero_stage=3, activation_checkpointing=True)))
    for samples in SAMPLES[:2]:
        assert sharded.step(microbatches(samples)) == pytest.approx(chain.step(microbatches(samples)), abs=1e-6)
    with quietly():
        wanted = plain.mean_loss(exported(sharded), SAMPLES[2])
    assert chain.step(microbatches(SAMPLES[2])) == pytest.approx(wanted, abs=1e-5)


def test_first_values_depend_on_the_seed_and_the_name_and_not_on_the_cut():
    model = config_of("granitemoehybrid").model
    whole = dict(whole_model(model, 1).named_parameters())
    before = torch.get_rng_state()
    parts = {
        name: value
        for spec in partition(model, 4)[::-1]
        for name, value in build_stage(model, spec, 1).named_parameters()
    }
    assert torch.equal(before, torch.get_rng_state())
    torch.testing.assert_close(parts, whole, rtol=0, atol=0)
    drawn = [one for stage in (whole, dict(whole_model(model, 2).named_parameters())) for one in stage.values()]
    firsts = [tuple(one[-1, :4].tolist()) for one in drawn if one.ndim == 2]
    assert len(set(firsts)) == len(firsts) > 50


def test_with_masks_a_document_has_the_loss_that_transformers_gives_it_alone():
    config = config_of("gemma3", "model.mask_documents=true", f"model.separator_id={SEPARATOR}")
    chain = Chain(replace(config, local=replace(config.local, zero_stage=3, activation_checkpointing=True)))
    theirs = exported(chain)
    row = SAMPLES[0, 0, :1].clamp(min=SEPARATOR + 1)
    row[0, 5] = SEPARATOR
    apart = (5 * plain.mean_loss(theirs, [row[:, :6]]) + 7 * plain.mean_loss(theirs, [row[:, 5:]])) / 12
    assert chain.step(microbatches([row.repeat(2, 1)])) == pytest.approx(apart, abs=1e-6)
    assert plain.mean_loss(theirs, [row]) != pytest.approx(apart, abs=1e-3)
