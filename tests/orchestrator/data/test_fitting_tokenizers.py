"""Tokenizers of all usual kinds give the right ids, and one that does not fit the corpus is said."""

from __future__ import annotations

import functools
import json
import random

import pytest
import tokenizers
from tokenizers import Regex, models, normalizers, pre_tokenizers, processors, trainers

from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.samples.source import describe
from orchestrator.data.tokens import id_writing, pieces
from orchestrator.data.tokens.tokenised import open_tokenised
from orchestrator.data.tokens.tokenizer import SubwordTokenizer
from orchestrator.run.preparation.data_summary import data_lines
from sharding.train_config import TrainConfig

PARTS = ["the", " the", " cat", "'s", " ", "   ", "\n", "\n\n", ".", "12", "3456789", "aaaa", "語", "。", " grün", "\t"]
_random = random.Random(0)
TEXTS = ["".join(_random.choices(PARTS, k=60)) for _ in range(60)]


def trained(kind, special=("<unk>", "</s>")):
    options = {"vocab_size": 330, "special_tokens": list(special), "show_progress": False}
    library, trainer = tokenizers.Tokenizer(models.BPE()), trainers.BpeTrainer(**options)
    if kind == "gpt2":
        library.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)
    elif kind == "llama3":
        words = Regex(r"[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+")
        steps = [pre_tokenizers.Split(words, "isolated"), pre_tokenizers.ByteLevel(False, use_regex=False)]
        library.pre_tokenizer = pre_tokenizers.Sequence(steps)
    elif kind == "llama2":  # its tokens may span spaces
        library.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    elif kind == "bert":
        library, trainer = (
            tokenizers.Tokenizer(models.WordPiece(unk_token="[UNK]")),
            trainers.WordPieceTrainer(**options),
        )
        library.normalizer, library.pre_tokenizer = normalizers.BertNormalizer(), pre_tokenizers.BertPreTokenizer()
    elif kind == "t5":
        library, trainer = tokenizers.Tokenizer(models.Unigram()), trainers.UnigramTrainer(unk_token="<unk>", **options)
        library.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.WhitespaceSplit(), pre_tokenizers.Metaspace()])
    library.train_from_iterator(TEXTS, trainer)
    return library


@pytest.fixture
def config(tmp_path):
    def config(library, *texts, **settings):
        (tmp_path / "rows.json").write_text(json.dumps(texts))
        if library is not None:
            library.save(str(tmp_path / "tokenizer.json"))
            settings.setdefault("tokenizer", str(tmp_path / "tokenizer.json"))
        return DataConfig(source=str(tmp_path / "rows.json"), cache=str(tmp_path / "cache"), **settings)

    return config


def start(data):
    train = TrainConfig(seq_len=4, steps=1, num_microbatches=1, microbatch_size=1)
    found = describe(data, train)
    return "\n".join([*data_lines(found, RunConfig(data=data, train=train)), found.beginning])


@pytest.mark.parametrize("kind", ["gpt2", "llama3", "llama2", "bert", "t5"])
def test_pieces_and_batches_give_the_ids_of_whole_documents(kind, monkeypatch):
    library = trained(kind, ("<unk>", "[UNK]"))
    whole = ["".join(TEXTS), "a", "".join(TEXTS).replace(" ", ""), "a" * 999 + " " * 999 + "1234567" * 200, TEXTS[0]]
    # Reading JSON changes the last bit of some scores of Unigram, which decides ties. Users have the file, too.
    loaded = tokenizers.Tokenizer.from_str(library.to_str())
    expected = [loaded.encode(text).ids for text in whole]
    library.enable_padding(length=50)
    library.enable_truncation(20)
    tokenizer = SubwordTokenizer(library.to_str(), kind)
    monkeypatch.setattr(id_writing, "BATCH_CHARACTERS", 2000)
    monkeypatch.setattr(id_writing, "pieces", functools.partial(pieces.pieces, size=300))
    assert len(list(id_writing.pieces(whole[0], tokenizer.ids_of, tokenizer.word_ends))) > 20
    assert [ids.tolist() for _, ids in id_writing.encoded_texts(map(str.encode, whole), tokenizer)] == expected


def test_a_word_without_end_is_refused(monkeypatch):
    monkeypatch.setattr(pieces, "MAX_PIECE", 1000)
    with pytest.raises(DataError, match="characters that the tokenizer takes as one word"):
        list(pieces.pieces("a" * 5000, lambda text: [len(text)], size=300))


@pytest.mark.parametrize("name", ["[SEP]", "[EOS]", "<｜end▁of▁sentence｜>", "<stop>"])
def test_the_separator_is_a_special_token(config, name):
    library = trained("bert", ("[UNK]", "[CLS]", name))
    if name == "<stop>":
        assert "no end-of-text token, so nothing separates the documents" in start(config(library, *TEXTS))
        library.post_processor = processors.TemplateProcessing("$A <stop>", special_tokens=[(name, 2)])
    the, cat = (library.encode(word, add_special_tokens=False).ids for word in ("the", "cat"))
    assert open_tokenised(config(library, "the", "cat")).ids.tolist() == [*the, 2, *cat, 2]


@pytest.mark.parametrize("tokenizer", ["bytes", "bpe", "file"])
def test_marks_end_documents(config, tokenizer):
    library, settings = (trained("gpt2"), {}) if tokenizer == "file" else (None, {"tokenizer": tokenizer})
    clean = open_tokenised(config(library, *TEXTS[:3], **settings)).record
    marked = f"{TEXTS[0]}<|endoftext|>{TEXTS[1]}{'</s>' if library else '<|endoftext|>'}{TEXTS[2]}<|endoftext|>\n"
    assert open_tokenised(config(library, marked, **settings)).record.fingerprint == clean.fingerprint
    assert "<|endoftext|> ends a document" in start(config(library, marked, **settings))
    assert open_tokenised(config(library, marked, split_at_marks=False, **settings)).record.documents == 1


def test_text_that_the_tokenizer_does_not_know_is_said(config):
    russian = "the cat съел the булку. " * 20
    said = start(config(trained("t5"), russian))
    assert "% of the tokens are unknown to the tokenizer" in said and "<unk>" in said
    assert "the tokenizer drops 50 % of the letters" in start(config(trained("llama2"), russian))
    assert "Names of special tokens (<unk>) are read as plain text" in start(config(trained("gpt2"), "the <unk> " * 9))
    with pytest.raises(DataError, match="cannot encode the corpus: it meets a character that it does not know"):
        start(config(trained("bert"), russian))


def test_dropout_is_off(config):
    library = trained("gpt2")
    expected = library.encode(TEXTS[0]).ids
    library.model.dropout = 0.5
    assert open_tokenised(config(library, TEXTS[0])).ids[:-1].tolist() == expected


def test_a_folder_means_its_tokenizer_and_other_files_are_explained(config, tmp_path):
    library = trained("gpt2")
    ids = open_tokenised(config(library, TEXTS[0])).ids.tolist()
    assert open_tokenised(config(library, TEXTS[0], tokenizer=str(tmp_path))).ids.tolist() == ids
    (tmp_path / "old").mkdir()
    cases = {
        "vocab.json": ('{"model": 1}', f"only a vocabulary, not a valid tokenizer.json; .*data.tokenizer={tmp_path}"),
        "old/spiece.model": ("\n\x0e", "a model of SentencePiece, .*AutoTokenizer"),
        "old/tokenizer.json": ("version https://git-lfs.github.com/spec/v1\noid sha256:0", "Git LFS pointer"),
    }
    for name, (content, says) in cases.items():
        (tmp_path / name).write_text(content)
        with pytest.raises(DataError, match=says):
            open_tokenised(config(None, "a", tokenizer=str(tmp_path / name)))
