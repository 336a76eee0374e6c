"""`tessera export`, judged by transformers, peft and the safetensors library."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import peft
import pytest
import tokenizers
import torch
import transformers
from safetensors.torch import load_file

from orchestrator.artifacts.export import safetensors_files
from orchestrator.artifacts.export.generation import load_model
from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.tokens.bpe import train_bpe
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.preparation.resolve import resolve_config
from sharding.model.sampling import GREEDY
from sharding.pretrained.families import model_settings
from tests.orchestrator.artifacts.export.runs import IDS, SMALL, TEMPLATE, TEXT, base_model, greedy, loaded, train
from tests.releases.conftest import release
from tests.shape.modules import ROOT
from tests.sharding.pretrained.models import FAMILIES

__all__ = ["release"]
pytestmark = pytest.mark.slow
LORA = ("model.lora_rank=4", "model.lora_alpha=6", "model.lora_targets=[all-linear]")


@pytest.fixture(autouse=True)
def several_pieces(monkeypatch):
    monkeypatch.setattr(safetensors_files, "PIECE_VALUES", 3000)


def tensors(folder):
    """Return type, shape and bytes of all tensors."""
    found = {name: one for file in Path(folder).glob("*.safetensors") for name, one in load_file(file).items()}
    return {name: (one.dtype, one.shape, one.view(torch.uint8).numpy().tobytes()) for name, one in found.items()}


def assert_same_logits(theirs, run):
    torch.testing.assert_close(theirs(IDS).logits, run.logits(), atol=1e-5, rtol=0)


def refusal(capsys, *arguments):
    capsys.readouterr()
    assert main(["export", *arguments]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    return line


@pytest.mark.parametrize(("family", "dtype"), [*zip(FAMILIES, ["float16", "bfloat16", "float32"] * 2, strict=True)])
def test_a_model_that_went_in_comes_out_bit_for_bit(family, dtype):
    base_model(family, dtype=getattr(torch, dtype), shard_size="20KB")
    for name, settings in {"full": (), "merged": LORA}.items():
        train("model.pretrained=base", *settings, steps=0, url=f"kept-{name}")
        assert main(["export", f"kept-{name}", name, "--shard-gb", "4e-5"]) == 0
        assert tensors(name) == tensors("base")
        assert model_settings(name, "") == model_settings("base", "")
    assert len(list(Path("full").glob("model-*"))) > 1
    assert loaded("full").dtype == getattr(torch, dtype)


@pytest.mark.parametrize("family", FAMILIES)
def test_trained_models_have_our_logits_and_our_greedy_tokens(family):
    base_model(family, dtype=torch.bfloat16)
    for name, settings in {"full": (), "merged": LORA}.items():
        run = train("model.pretrained=base", *settings, url=f"kept-{name}")
        assert main(["export", f"kept-{name}", name]) == 0
        theirs, prompt = loaded(name), IDS[0, :5].tolist()
        assert_same_logits(theirs, run)
        assert theirs.config.tie_word_embeddings == (run.config.model.tie_embeddings and name == "merged")
        assert list(load_model(f"kept-{name}").tokens(prompt, 12, GREEDY)) == greedy(theirs, prompt, 12)
    assert main(["export", "kept-merged", "adapter", "--adapter"]) == 0
    assert_same_logits(peft.AutoPeftModelForCausalLM.from_pretrained("adapter", dtype=torch.float32), run)
    tokenizer = transformers.AutoTokenizer.from_pretrained("full")
    assert tokenizer.chat_template == TEMPLATE
    text = "The baker hides a spoon."  # no number: for Qwen2, transformers splits as Qwen's own tokenizer does
    assert tokenizer(text).input_ids == load_model("kept-full").encode(text, chat=False)


@pytest.mark.parametrize("dtype", ["bf16", "fp16"])
def test_another_type_is_rounded_as_torch_rounds(dtype):
    run = train(*SMALL)
    assert main(["export", "kept", "out", "--dtype", dtype]) == 0
    head = loaded("out").lm_head.weight
    assert head.dtype == {"bf16": torch.bfloat16, "fp16": torch.float16}[dtype]
    assert torch.equal(head, run.model.head.weight.to(head.dtype))


@pytest.mark.parametrize("tokenizer", ["bytes", "bpe", "mine.json"])
def test_tokenizers_give_the_ids_of_the_training(tokenizer):
    mine = tokenizers.Tokenizer.from_str(train_bpe([TEXT.encode()], 280).dump())
    mine.post_processor = tokenizers.processors.BertProcessing(("<|endoftext|>", 0), ("<|endoftext|>", 0))
    mine.enable_truncation(8)
    mine.save("mine.json")
    run = train(*SMALL, f"data.tokenizer={tokenizer}", "data.vocab_size=300")
    ours, text = OpenTokens(run.config.data, run.config.train)().tokenizer, f" {TEXT[:150]}\r\n\t x ."
    os.remove("mine.json")
    assert main(["export", "kept", "out"]) == 0
    theirs = transformers.AutoTokenizer.from_pretrained("out")
    assert theirs(text).input_ids == ours.encode(text.encode()).tolist()
    assert theirs.decode(theirs(text).input_ids) == text
    assert (theirs.chat_template, len(theirs)) == (None, run.config.model.vocab_size)
    assert loaded("out").generation_config.eos_token_id == theirs.eos_token_id == ours.separator
    assert_same_logits(loaded("out"), run)


@pytest.mark.parametrize(
    "settings",
    [("codec.ratio=16",), ("codec.overrides=[{who: boundary-0, ratio: 4}]",), ("codec.ratio=16", "model.family=qwen3")],
)
def test_a_model_with_narrow_boundaries_brings_its_modelling_file(settings, monkeypatch, tmp_path):
    monkeypatch.setattr(transformers.dynamic_module_utils, "HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.syspath_prepend(tmp_path / "modules")
    run = train(*SMALL, "layout.stages=3", "codec.name=transform", *settings, steps=4)
    assert main(["export", "kept", "out"]) == 0
    theirs, ours = loaded("out", trust_remote_code=True), load_model("kept")
    assert_same_logits(theirs, run)
    short, long = IDS[0, :2].tolist(), IDS[1, :6].tolist()
    expected = [list(ours.tokens(prompt, 10, GREEDY)) for prompt in (short, long)]
    assert [greedy(theirs, prompt, 10) for prompt in (short, long)] == expected
    padded = torch.tensor([[0] * 4 + short, long])
    together = theirs.generate(padded, attention_mask=(padded > 0).long(), max_new_tokens=10)
    assert together[:, 6:].tolist() == expected
    cache = transformers.DynamicCache()
    stepwise = torch.cat([theirs(ids, cache=cache).logits for ids in IDS.split(5, 1)], 1)
    theirs.config.boundary_rounding = False
    torch.testing.assert_close(theirs(IDS).logits, stepwise, atol=1e-5, rtol=0)
    assert theirs(together[1:]).logits[0, 5:-1].argmax(-1).tolist() == expected[1]


@pytest.mark.parametrize(("ratio", "is_said"), [(6, False), (16, True)])
def test_a_run_says_at_its_start_that_it_will_be_no_plain_llama(ratio, is_said, capsys):
    Path("corpus.txt").write_text(TEXT)
    resolve_config(
        load(None, ["data.source=corpus.txt", "codec.name=transform", f"codec.ratio={ratio}"]), PlainConsole()
    )
    assert ("no plain Llama" in capsys.readouterr().out) == is_said


def test_the_checkpoints_of_releases_export_and_have_their_loss(release):
    assert main(["export", "checkpoints", "out"]) == 0
    theirs, ids = loaded("out"), torch.tensor([list(Path("corpus.txt").read_bytes()[:1024])]).view(-1, 32)
    expected = json.loads(Path("expected.json").read_text())
    next_loss = expected["loss_of_step"][str(expected["checkpoint_after_step"] + 1)]
    assert theirs(ids, labels=ids).loss.item() == pytest.approx(next_loss, abs=0.2)


def test_the_base_model_is_found_on_the_machine_that_trained_or_is_named(capsys):
    base_model("smollm2", "far/away/base")
    Path("far/away/base/generation_config.json").write_text('{"eos_token_id": [0, 7]}')
    train("model.pretrained=far/away/base", *LORA, run="`<b>x</b>\n# y")
    assert main(["export", "kept", "out", "--merge"]) == 0
    assert loaded("out").generation_config.eos_token_id == [0, 7]
    card = Path("out/README.md").read_text()
    assert "# `` `<b>x</b> # y ``\n" in card and "Base model: `base`" in card and "2.5000" in card
    assert not [file for file in Path("out").iterdir() if b"far/away" in file.read_bytes()]
    shutil.move("far/away/base", "moved")
    assert "name its folder with --base" in refusal(capsys, "kept", "again")
    assert "other weights" in refusal(capsys, "kept", "again", "--base", base_model("qwen3", "other"))
    assert main(["export", "kept", "again", "--base", "moved"]) == 0
    assert tensors("again") == tensors("out")


def test_a_model_that_was_trained_in_full_needs_no_base(capsys):
    run = train(f"model.pretrained={base_model('qwen3')}")
    shutil.rmtree("base")
    assert main(["export", "kept", "out"]) == 0
    assert "base model was not found" in capsys.readouterr().out
    assert_same_logits(loaded("out"), run)


def test_a_checkpoint_is_named_in_many_ways_and_a_damaged_one_is_passed_over(capsys):
    for steps in (1, 2):
        train(*SMALL, steps=steps)
    train(*SMALL, steps=3, run="another")
    train(*SMALL, steps=4, url="memory://export-test")
    Path("outputs/a-run").mkdir(parents=True)
    report = {"run_id": "a-run", "config": {"checkpoint": {"url": ".../kept"}}}
    Path("outputs/a-run/report.json").write_text(json.dumps(report))

    def step(*choice):
        assert main(["export", *choice, "out", "--overwrite"]) == 0
        return int(capsys.readouterr().out.partition("Wrote the model of step ")[2].split()[0])

    assert [step("kept"), step("kept", "--commit=1"), step("kept/t0000-c0000000002/")] == [3, 1, 2]
    assert [step("outputs/a-run"), step("memory://export-test")] == [2, 4]
    shutil.move("kept", "elsewhere")
    assert "no checkpoint of this run" in refusal(capsys, "outputs/a-run", "new")
    shutil.copytree("elsewhere", "outputs/models/kept")
    assert step("outputs/a-run") == 2
    shutil.move("elsewhere", "kept")
    damaged = next(Path("kept/t0000-c0000000003/stage-0001").glob("*.distcp"))
    damaged.write_bytes(bytes(damaged.stat().st_size))
    assert step("kept") == 2
    assert damaged.name in refusal(capsys, "kept", "new", "--commit=3")
    assert "those of commit 1, 2, 3" in refusal(capsys, "kept", "new", "--commit=9")
    assert "no such folder" in refusal(capsys, "missing", "new")
    assert "has no adapter" in refusal(capsys, "kept", "new", "--adapter")
    assert not Path("new").exists()


def test_a_folder_is_written_whole_or_not_at_all(capsys, monkeypatch):
    train(*SMALL)
    assert main(["export", "kept", "out", "--shard-gb", "2e-5"]) == 0
    Path("out/notes.txt").write_text("mine")
    before = {file: file.read_bytes() for file in Path("out").iterdir()}
    assert "not empty" in refusal(capsys, "kept", "out")
    assert "folder of the checkpoints" in refusal(capsys, "kept", "kept", "--overwrite")

    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        assert "too full" in refusal(capsys, "kept", "out", "--overwrite")
        assert "too full" in refusal(capsys, "kept", "new/inner")
    assert {file: file.read_bytes() for file in Path("out").iterdir()} == before
    assert not Path("new").exists()
    assert main(["export", "kept", "out", "--overwrite"]) == 0
    assert [file.name for file in Path("out").glob("model*")] == ["model.safetensors"]
    assert Path("out/notes.txt").read_text() == "mine"


def test_an_export_imports_neither_torch_nor_transformers():
    train(f"model.pretrained={base_model('qwen2.5')}", *LORA)
    code = (
        "import sys; from orchestrator.cli.main import main; assert main(['export', 'kept', 'out']) == 0; "
        "assert not {'torch', 'transformers', 'peft'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, env={**os.environ, "PYTHONPATH": str(ROOT)})
