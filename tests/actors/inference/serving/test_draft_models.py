"""Which draft model `serve.draft_model=auto` chooses."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.inference.serving.draft_models import DRAFT_MODELS, draft_source, has_room
from actors.interface.serve_config import ServeConfig
from benchmarks.large.shapes import shape_of
from orchestrator.run.participants.run_settings import may_share

SERVES = ServeConfig(only=True, draft_model="auto")


def model(shape, **changes):
    return shape_of(shape, pretrained="any/name", **changes)


@pytest.mark.parametrize(
    ("served", "wanted"),
    [
        (model("llama-3.3-70b"), "unsloth/Llama-3.2-1B-Instruct"),
        (model("llama-3.1-8b", vocab_size=128_258, added_tokens=2), "unsloth/Llama-3.2-1B-Instruct"),
        (model("qwen3-32b"), "Qwen/Qwen3-0.6B"),
        (model("llama-3.2-1b"), ""),
        (model("llama-3.1-8b", vocab_size=32_000), ""),
        (shape_of("llama-3.1-8b"), ""),
    ],
)
def test_it_is_a_much_smaller_model_with_the_pretrained_ones_vocabulary(served, wanted):
    assert draft_source(SERVES, served) == wanted


def test_a_training_and_a_run_without_drafts_get_none_and_a_named_one_stays():
    large = model("llama-3.3-70b")
    assert draft_source(replace(SERVES, only=False, while_training=True), large) == ""
    assert draft_source(replace(SERVES, max_drafts=0), large) == ""
    assert draft_source(ServeConfig(only=True), large) == ""
    assert draft_source(replace(SERVES, draft_model="./mine"), large) == "./mine"
    assert may_share("serve.draft_model", "auto") and not may_share("serve.draft_model", "mine")


def test_the_sizes_give_the_published_numbers_of_parameters():
    millions = [one.download_bytes / 2e6 for one in DRAFT_MODELS]
    assert millions == pytest.approx([134.5, 1236, 494, 596, 1000], rel=0.002)


@pytest.mark.parametrize(("gib", "value_bytes", "fits"), [(5, 2, True), (3.5, 2, False), (5, 4, False)])
def test_a_draft_model_of_1b_needs_its_weights_and_leaves_the_caches_free(gib, value_bytes, fits, caplog):
    assert has_room(SERVES, model("llama-3.3-70b"), int(gib * 2**30), value_bytes) == fits
    assert ("makes no drafts" in caplog.text) != fits
    assert has_room(replace(SERVES, draft_model="own/model"), model("llama-3.3-70b"), 0, value_bytes)
