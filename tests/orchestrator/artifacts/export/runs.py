"""Runs in one process that leave what a mesh leaves: checkpoints by the product's writers, and the tokenizer."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from pathlib import Path

import tokenizers
import torch
import transformers

from checkpoint.commit import commit, finalize_stage
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.part_writer import WriteSizes
from checkpoint.storage.store import Store
from checkpoint.write_part import write_part
from orchestrator.artifacts.saved.saved_tokenizer import save_tokenizer
from orchestrator.config.loading import as_yaml
from orchestrator.config.paths import with_absolute_paths
from orchestrator.config.run_config import RunConfig
from orchestrator.data.tokens.bpe import train_bpe
from orchestrator.run.preparation.resolve import resolve_data
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.whole_model import Crossings
from sharding.engine.stage_codecs import StageCodecs
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import Stage, build_stage, whole_model
from sharding.plan.partition import partition
from tests.checkpoint.support.small_checkpoint import whole
from tests.orchestrator.config.resolved import load_resolved
from tests.sharding.pretrained.models import save_model

TEXT = "".join(f"The baker {number} hides a spoon in Zürich, 東京 or 🙂.\n" for number in range(200))
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)
SMALL = ("model.hidden_size=32", "model.num_layers=3", "model.intermediate_size=48")
IDS = torch.randint(1, 256, (2, 24), generator=torch.Generator().manual_seed(1))


def sentencepiece_tokenizer(folder="pieces"):
    """Write a tokenizer like Llama 2's, with a BOS and a tokenizer.model; return its folder."""
    import sentencepiece

    Path(folder).mkdir(exist_ok=True)
    options = {"model_type": "bpe", "byte_fallback": True, "normalization_rule_name": "identity", "minloglevel": 2}
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(TEXT.splitlines()), model_prefix=f"{folder}/tokenizer", vocab_size=320, **options
    )
    transformers.LlamaTokenizer.from_pretrained(folder, add_bos_token=True).save_pretrained(folder)
    return folder


def adding_tokenizer(template, folder="adding", **settings):
    """Write a BPE that adds special tokens to a text, as in `<s> $A </s>`; return its folder."""
    library = tokenizers.Tokenizer.from_str(train_bpe([TEXT.encode()], 300).dump())
    library.add_special_tokens(["<s>", "</s>", "$end: of text"])
    added = [(name, library.token_to_id(name)) for name in ("<s>", "</s>")]
    library.post_processor = tokenizers.processors.TemplateProcessing(single=template, special_tokens=added)
    Path(folder).mkdir(exist_ok=True)
    library.save(f"{folder}/tokenizer.json")
    settings = {"bos_token": "<s>", "eos_token": "</s>", "model_max_length": 16} | settings
    Path(folder, "tokenizer_config.json").write_text(json.dumps(settings))
    return folder


def base_model(family, folder="base", **options):
    """Write a tiny model with a tokenizer; return its folder."""
    save_model(folder, family, **options)
    Path(folder, "tokenizer.json").write_text(train_bpe([TEXT.encode()], 300).dump())
    settings = {"eos_token": "<|endoftext|>", "chat_template": TEMPLATE}
    Path(folder, "tokenizer_config.json").write_text(json.dumps(settings))
    return folder


@dataclass
class Run:
    config: RunConfig
    model: Stage
    """With the codecs, if they are `transform`."""

    def logits(self, ids=IDS):
        with torch.no_grad():
            return self.model(ids)


def train(*settings, steps=2, url="kept", run="a-run", seal=None) -> Run:
    """Train on random ids, and write the checkpoint of the last step with two writers for each stage."""
    Path("corpus.txt").write_text(TEXT)
    common = ("data.source=corpus.txt", "train.seq_len=24", "layout.stages=2", "layout.max_model_share=1")
    config = resolve_data(with_absolute_paths(load_resolved(None, [*common, *settings])))
    model, stages = whole_model(config.model, 0), partition(config.model, config.layout.stages)
    boundaries = build_boundaries(config.codec, config.model, len(stages))
    crossings = Crossings(model, stages, boundaries) if config.codec.name == "transform" else None
    optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], lr=0.01)
    for _ in range(steps):
        mean_cross_entropy(model(IDS[:, :-1]), IDS[:, 1:]).backward()
        optimizer.step()
        optimizer.zero_grad()
        if crossings is not None:
            crossings.finish_step()
    write_checkpoint(config, model, steps, boundaries if crossings is not None else None, url, run, seal)
    return Run(config, model)


def write_checkpoint(config, model, steps, boundaries=None, url="kept", run="a-run", seal=None, samples=None) -> None:
    """Write a whole model as a mesh would have, with the state of these boundaries of `transform`."""
    stages = partition(config.model, config.layout.stages)
    store, id, receipts = Store.open(url), CheckpointId(0, steps), []
    for spec in stages:
        held = build_stage(config.model, spec, 0, "meta").named_parameters()
        state = {f"model.{name}": model.get_parameter(name).detach() for name, one in held if one.requires_grad}
        if boundaries is not None and not spec.head:
            codecs = StageCodecs(config.codec, config.model, spec, "fp32", "cpu")
            codecs.after.forward.prediction.load(boundaries[spec.index].forward.prediction.state)
            state |= {one.name: values for one, values in codecs.export()}
        tensors = [(whole(name, tuple(values.shape)), values) for name, values in state.items()]
        inventory, sizes = [one for one, _ in tensors], WriteSizes(1 << 24, 1 << 22, 1 << 16, 1)
        places = [PartPlace(id, spec.index, n, 2, f"w{n}") for n in (0, 1)]
        parts = [write_part(store, place, inventory, tensors, sizes, seal) for place in places]
        receipts.append(finalize_stage(store, id, spec.index, parts, inventory, seal))
    save_tokenizer(store, config)
    text, version = as_yaml(config, for_sharing=True), 3 if seal else 2
    manifest = Manifest(id, run, 0, tuple(receipts), text, protocol={"loss": 2.5}, version=version, seal=seal)
    if samples is not None:
        manifest = replace(manifest, data_position={"samples": samples, "fingerprint": config.data.fingerprint})
    commit(store, manifest)


def loaded(folder, **options):
    """Return an export as transformers loads it, which must use every tensor and lack none."""
    model, found = transformers.AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True, **options)
    assert not any(found.values()), found
    return model


def greedy(theirs, prompt, most):
    """Return the tokens that transformers writes, without the end token."""
    ends = theirs.generation_config.eos_token_id
    written = theirs.generate(torch.tensor([prompt]), max_new_tokens=most, do_sample=False)[0, len(prompt) :].tolist()
    return written[:-1] if written[-1] in (ends if isinstance(ends, list) else [ends]) else written
