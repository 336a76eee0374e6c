"""The card of an export, and the command that writes it, say only what is true."""

from dataclasses import replace
from pathlib import Path

import pytest

from orchestrator.artifacts.export.model_card import model_card
from orchestrator.artifacts.export.saved_model import open_saved_model
from orchestrator.cli.main import main
from tests.orchestrator.artifacts.export.runs import SMALL, train, write_checkpoint


@pytest.mark.parametrize(
    ("masks", "flags", "only_converts"),
    [(True, ["--for-gguf"], True), (True, [], False), (False, ["--for-gguf"], False)],
)
def test_a_folder_that_transformers_would_misread_is_only_for_the_converter(masks, flags, only_converts, capfd):
    train(*SMALL, f"model.mask_documents={masks}", steps=1)
    assert main(["export", "kept", "out", *flags]) == 0
    for text in (capfd.readouterr().out, Path("out/README.md").read_text()):
        assert ("only for llama.cpp's converter" in text) == only_converts
        assert ("from_pretrained" in text) != only_converts


@pytest.mark.parametrize(
    ("earlier", "samples", "facts"),
    [
        ("", 88, "22, on sequences of 128 tokens\n"),
        ("", 8, "22, the last of them on sequences of 128 tokens\n"),  # the first twenty had another corpus
        ("32@80", 88, "80 sequences of 32 tokens, then 8 sequences of 128 tokens\n"),
        ("16@4 32@80", 88, "4 sequences of 16 tokens, then 76 sequences of 32 tokens, then 8 sequences of 128"),
    ],
)
def test_steps_on_shorter_rows_are_not_counted_as_long_ones(earlier, samples, facts):
    run = train(*SMALL, "train.microbatch_size=2", "train.num_microbatches=2", steps=1, url="first")
    config = replace(run.config, train=replace(run.config.train, seq_len=128, earlier_rows=earlier))
    write_checkpoint(config, run.model, 22, samples=samples)
    card = model_card(open_saved_model("kept"), 1, "float32", adapter=False)
    assert facts in card
    assert ("22, on sequences" in card) == ("22, on" in facts)
