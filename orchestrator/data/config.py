"""Settings of the training data."""

from __future__ import annotations

import dataclasses
import difflib
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Interval, Unit

from sharding.pretrained.hub import is_model_source

STANDARD_LIBRARY = "stdlib"
NO_CORPUS = "none"
EXAMPLE_FACTS = "example:facts"
EXAMPLE_ORDINARY = "example:ordinary"
EXAMPLE_SPEECHES = "example:speeches"
NAMED_SOURCES = (STANDARD_LIBRARY, NO_CORPUS, EXAMPLE_FACTS, EXAMPLE_ORDINARY, EXAMPLE_SPEECHES)
"""Values of `data.source` that are neither paths nor URLs."""
PART = "part:"
"""The beginning of a `data.source` that names a custom source."""
TEMPLATE_ENDINGS = (".jinja", ".jinja2", ".j2", ".txt", ".json")
"""A `data.chat_template` with one of these is a file."""


def is_hub_name(tokenizer: str) -> bool:
    """Whether a `data.tokenizer` has the form OWNER/MODEL or MODEL, and is neither a path nor like one of our own."""
    is_own = "/" not in tokenizer and difflib.get_close_matches(tokenizer.lower(), ("bytes", "bpe"))
    return not is_own and not os.path.lexists(os.path.expanduser(tokenizer)) and is_model_source(tokenizer)


@dataclass(frozen=True)
class MixedSource:
    """One source of a mix."""

    source: str = ""
    """As `data.source`."""
    weight: Annotated[float, Interval(gt=0, le=1e15)] = 1.0
    """Its relative share of the samples, whatever its size. `teach` ignores it."""
    field: str | None = None
    """In place of `data.field`."""


@dataclass(frozen=True)
class DataSettings:
    """Corpus, tokenizer and validation split."""

    source: str = "stdlib"
    """A file, folder, glob or fsspec URL of text, JSON, CSV, Parquet, WET, chat exports or token ids, also compressed.
    PDF and Word files need the extra `documents`. `hf:NAME` or `hf:NAME:CONFIG` is the `train` split of a Hugging Face
    dataset, and needs the package `datasets`. `stdlib` is this Python's source code. `example:facts` has a few
    conversations, and `example:speeches`, with the extra `quickstart`, the State of the Union addresses. With `none`,
    an invited site only computes. A pretrained model has no default."""
    field: str = "text"
    """The text's field or column. Rows without it may be conversations. `a.b` names a nested field, and `a,b` a
    question and its answer. In a messenger's export, `from:NAME` makes that person's messages the answers. Unless
    it is named, `input_ids` with masking `labels` win over a text."""
    tokenizer: str = "bytes"
    """`bytes`, `bpe` (trained on the corpus), the path or URL of a tokenizer.json, or a model's folder or name on the
    Hub. A model also gives its chat template. Token shards bring their own."""
    vocab_size: Annotated[int, Interval(ge=257, le=1_000_000)] = 4096
    """The most tokens of a trained BPE vocabulary."""
    holdout: Annotated[float, Interval(ge=0, le=0.5)] = 0.05
    """Fraction of the samples that is held out if there is no `validation`. 0 needs `train.validate_every=0`. `teach`
    ignores it."""
    cache: str = ""
    """Folder for tokenised corpora. Empty: `tessera` in the user's cache folder."""
    tokenizer_revision: str = ""
    """Branch, tag or commit of a tokenizer on the Hub. Empty: `main`, or `model.revision` for the model's own."""
    encoding: str = ""
    """The encoding of files that are not UTF-8 and have no byte order mark, such as `cp1252`, `cp1251`, `gbk` or
    `shift_jis`. Empty: they are usually refused. `utf-8` accepts text files with any number of invalid bytes."""
    format: Literal["auto", "text", "json", "csv"] = "auto"
    """How files of text are read. `auto`: by their names and content."""
    split_at_marks: bool = True
    """Whether `<|endoftext|>` and the tokenizer's end-of-text token end a document where a text has them."""
    mix: list[MixedSource] = dataclasses.field(default_factory=list, hash=False)
    """Several sources in place of `source`: `[{source: a, weight: 3}, {source: b}]`."""
    validation: str = ""
    """A separate source for validations. Training leaves out its files and documents, and holds out nothing else."""
    chat_template: str = ""
    """Replaces the tokenizer's chat template: a Jinja file, a model, or the name of another of its templates."""
    packing: bool = False
    """Put several conversations into each sample, in place of padding. Each sees only itself. `teach` packs by default.
    Pairs, some architectures, and a run that has begun without it ignore it."""
    share_mb: Annotated[float, Interval(ge=0, le=100_000), Unit("MB")] = 1000.0
    """The members of a club without `checkpoint.url` keep up to this much of its tokens, so that training goes on while
    the host is off."""
    ordinary: list[str] = dataclasses.field(default_factory=list, hash=False)
    """`teach`: sources of conversations on which the model is kept close to its base. It needs an even
    `train.microbatch_size`. The default is `[example:ordinary]`."""
    replay: str = ""
    """`teach`: a source that the model has learned before, and is to keep. A club finds its own."""
    urls_only: bool = False
    """Refuse a source on this machine that `tessera set` adds to the mix. `tessera join` sets it, except in a club."""
    id_type: Literal["auto", "uint8", "uint16", "uint32", "int32", "int64"] = "auto"
    """The type of token ids in a file without a header. `auto`: `uint16`, as nanoGPT writes them."""
    shuffle: bool = dataclasses.field(default=True, kw_only=True)
    """Whether each epoch has an order of its own. Otherwise all samples that are not held out come in the source's
    order, even rows in which no token counts."""
    join_rows: bool | None = dataclasses.field(default=None, kw_only=True)
    """Whether rows of `input_ids` are joined and cut into samples, as texts are. Empty: yes, unless they are packed or
    not shuffled. Rows with columns, or whose `labels` leave tokens out, are never joined."""
    round_timeout_s: Annotated[float, Interval(ge=1, le=10_000_000), Unit("s")] = dataclasses.field(
        default=3600.0, kw_only=True
    )
    """The time that a live source has for one round. After it, the run fails with a checkpoint."""
    live_columns: list[str] = dataclasses.field(default_factory=list, hash=False, kw_only=True)
    """The types of a live source's columns that are not single floats, as in `['top_ids:int32[8]']`."""

    @property
    def part_name(self) -> str:
        """The name of the custom source; empty for any other."""
        return self.source.removeprefix(PART) if self.source.startswith(PART) else ""

    @property
    def is_live(self) -> bool:
        """Whether the rows come while the run trains. Any other custom source is replaced by its file before that."""
        return any(source.startswith(PART) for source in (self.source, *(part.source for part in self.mix)))

    @property
    def is_here(self) -> bool:
        """Whether this site has data to read."""
        return self.source not in ("", NO_CORPUS)

    @property
    def named(self) -> str:
        """The setting that names the data, with its value, for messages."""
        if not self.mix or self.source == NO_CORPUS:
            return f"data.source={self.source}"
        return f"data.mix=[{', '.join(part.source for part in self.mix)}]"


@dataclass(frozen=True, kw_only=True)
class CorpusFacts:
    """What the driver finds when it reads the data. With these, every machine draws the same samples, or is refused."""

    fingerprint: str = ""
    """The hash of documents, tokens and samples. With data of another hash, a run does not start."""
    tokenizer_hash: str = ""
    """The hash of the tokenizer. A checkpoint can only be resumed with the same one."""
    num_ids: Annotated[int, Interval(ge=0, le=10_000_000)] = 0
    """`model.vocab_size`, for a source of token ids without a tokenizer."""
    splits: list[str] = dataclasses.field(default_factory=list, hash=False)
    """The held-out samples of shards at a URL, which would take each machine long to find."""
    left_out: list[str] = dataclasses.field(default_factory=list, hash=False)
    """The sources whose files and documents are not trained on: `validation`, and the files of
    `telemetry.eval_tasks`."""
    earlier_holdout: Annotated[float, Interval(ge=0, le=0.5)] = 0.0
    """The fraction that stays held out after a resume has added `validation`, so that the samples stay the same."""
    kept_tokens: str = ""
    """A club's folder with a copy of the sources' token ids, which is read in their place."""
    lengthens_rows: bool = dataclasses.field(default=False, compare=False)
    """Whether conversations may still raise `train.seq_len`, because the user has not named it."""
    has_named_field: bool = dataclasses.field(default=False, compare=False)
    """Whether the user has chosen `text` as `field`, so that it is read even of rows with masked token ids."""
    same_samples: str = ""
    """The fingerprints of a resumed checkpoint and of this run, if they differ only by the columns that are read."""


@dataclass(frozen=True)
class DataConfig(CorpusFacts, DataSettings):
    """The data of a run: their settings, and what the driver has found in them."""

    @property
    def sources_left_out(self) -> list[str]:
        """What `source` leaves out, which is nothing if it is the validation itself."""
        return [] if self.source == self.validation else self.left_out

    @property
    def joins_rows(self) -> bool:
        """Whether rows of token ids are joined if they can be."""
        if self.join_rows is None:
            return self.shuffle and not self.packing
        return self.join_rows

    def unpacked(self) -> DataConfig:
        """Return the settings that give the same rows without packing them."""
        return dataclasses.replace(self, packing=False, join_rows=self.join_rows if self.joins_rows else False)

    def lesson_sources(self) -> list[DataConfig]:
        """Return the settings of each of `ordinary` and then of `replay`, as if it were the only source."""
        plain = dataclasses.replace(self, mix=[], validation="", ordinary=[], replay="")
        shipped = dataclasses.replace(plain, field=DataConfig.field, encoding="", format="auto")
        sources = [dataclasses.replace(shipped, source=name) for name in self.ordinary]
        return [*sources, dataclasses.replace(plain, source=self.replay)] if self.replay else sources

    def all_sources(self) -> list[DataConfig]:
        """Return the settings of each source, of `lesson_sources`, and last of `validation`."""
        validation = [dataclasses.replace(self, source=self.validation, mix=[])] if self.validation else []
        return [*(source for source, _ in self.sources()), *self.lesson_sources(), *validation]

    def sources(self) -> list[tuple[DataConfig, float]]:
        """Return the settings of each source as if it were the only one, with its weight."""
        if not self.mix or self.source == NO_CORPUS:
            return [(self, 1.0)]
        fields = (self.field if part.field is None else part.field for part in self.mix)
        return [
            (dataclasses.replace(self, source=part.source, field=field, mix=[]), part.weight)
            for part, field in zip(self.mix, fields, strict=True)
        ]

    def with_sources(self, changed: Callable[[DataConfig], str]) -> DataConfig:
        """Return the settings with another name for each source. `changed` gets the settings of `sources`."""
        names = [changed(source) for source, _ in self.sources()]
        if not self.mix or self.source == NO_CORPUS:
            return dataclasses.replace(self, source=names[0])
        mix = [dataclasses.replace(part, source=name) for part, name in zip(self.mix, names, strict=True)]
        return dataclasses.replace(self, mix=mix)
