"""Whose data a version learns: the host's own, and the files that she has accepted from the members."""

from __future__ import annotations

import contextlib
import math
import shutil
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from orchestrator.club.formats.versions import Source
from orchestrator.club.versions.contributions import Contribution
from orchestrator.club.versions.version_data import data_name
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import DataConfig, MixedSource
from orchestrator.data.digest import digest
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.stored.opening import CorpusIds
from orchestrator.data.tokens.tokenised import cache_folder

Accepted = Sequence[tuple[Contribution, Path | None]]
CHOSEN = "prompt,chosen"
"""The `data.field` with which a lesson learns the better answer of each pair."""
NOT_HERE = "it has not arrived here yet"


def with_contributions(
    config: RunConfig, host: str, accepted: Accepted, say: Callable[[str], None], *, has_own: bool = True
) -> tuple[RunConfig, tuple[Source, ...]]:
    """Return the config that mixes the accepted files into the host's data, and whose data it has. Raises DataError.

    Each file weighs as much as it has samples, as if it were appended. One that cannot be used is named, and left out.
    Without `has_own`, the config's source is only the default, and the files are learned alone.
    """
    data = config.data
    if config.train.has_pairs:
        return _with_pairs(config, host, [one for one in accepted if one[0].has_pairs], say)
    plain = replace(data, validation="", ordinary=[], replay="")
    own = OpenTokens(plain, config.train).corpora(lambda: None) if has_own else ()
    tokens = sum(one.record.tokens for one in own)
    scale = sum(_samples(one, config) for one in own) / sum(weight for _, weight in data.sources())
    mix = [MixedSource(one.source, scale * weight, one.field) for one, weight in data.sources() if has_own]
    sources = [Source(host, data_name(data), tokens)] if has_own else []
    known = {one.record.fingerprint for one in own}
    # Of two answers to a question, that of the later source holds. Files that no version has learned come last.
    for one, path in sorted(accepted, key=lambda one: min(one[0].versions, default=math.inf)):
        try:
            if path is None or (one.has_pairs and not config.train.teaches):
                raise ValueError(NOT_HERE if path is None else "it has pairs, which need train.objective=dpo")
            field = CHOSEN if one.has_pairs else one.field
            alone = replace(plain, source=str(path), field=field, mix=[], holdout=0.0)
            corpus = OpenTokens(alone, config.train).corpora(lambda: None)[0]
            if not config.train.auto_seq_len:
                OpenTokens(alone, replace(config.train, validate_every=0))()
            if corpus.record.fingerprint in known:
                raise ValueError("another source has the same data")
        except ValueError as error:
            say(f"{one.file} of {one.person} is left out of this version: {str(error).rstrip('.')}.")
            continue
        known.add(corpus.record.fingerprint)
        mix.append(MixedSource(str(path), _samples(corpus, config), field))
        sources.append(Source(one.person, one.file, corpus.record.tokens, one.code))
    if not sources:
        raise ConfigError("The next version has nothing to learn: name your data with data.source, or accept a file.")
    if any(one.code for one in sources):
        config = replace(config, data=replace(data, source=DataConfig.source, mix=mix))
    return config, tuple(sources)


def _samples(corpus: CorpusIds, config: RunConfig) -> float:
    """Return a weight that is in proportion to the samples of a source. Packed ones all have the same length."""
    if config.data.packing and config.model.can_pack:
        return corpus.record.tokens
    return corpus.record.tokens / config.train.seq_len if corpus.index is None else corpus.record.documents


def _with_pairs(
    config: RunConfig, host: str, accepted: Accepted, say: Callable[[str], None]
) -> tuple[RunConfig, tuple[Source, ...]]:
    """A preference tuning has one source, so the files are put into one folder. The host needs no own pairs."""
    data = config.data

    def tokens_of(source: str) -> int:
        alone = replace(data, source=source, validation="")
        return OpenTokens(alone, config.train).corpora(lambda: None)[0].record.tokens

    files: dict[Path, Source] = {}
    for one, path in accepted:
        try:
            if path is None:
                raise ValueError(NOT_HERE)
            files[path] = Source(one.person, one.file, tokens_of(str(path)), one.code)
        except ValueError as error:
            say(f"{one.file} of {one.person} is left out of this version: {str(error).rstrip('.')}.")
    if not files:
        return config, (Source(host, data_name(data), tokens_of(data.source)),)
    own = Path(data.source).expanduser()
    with contextlib.suppress(ValueError):
        if own.is_file():
            files = {own: Source(host, data_name(data), tokens_of(data.source)), **files}
    if own not in files:
        say(f"{data.named} is no file of pairs, so this version learns only those of the members.")
    folder = cache_folder(data) / f"pairs-{digest(*(repr(one) for one in files.items()))[:16]}"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for number, path in enumerate(files):
        shutil.copyfile(path, folder / f"{number:04}{''.join(path.suffixes[-2:])}")
    return replace(config, data=replace(data, source=str(folder), mix=[])), tuple(files.values())
