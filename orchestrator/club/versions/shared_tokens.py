"""A training run's token ids in the form in which a club's members get them: without any name of the host's machine.

They are the files of `data.kept_tokens` for sources with made-up names, and `tokens.json`, which says how to mix them.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from orchestrator.data.config import DataConfig, MixedSource
from orchestrator.data.errors import DataError
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.stored.kept_tokens import VALIDATION, find_kept, kept_name
from orchestrator.data.tokens import id_store
from orchestrator.data.tokens.tokenised import key_without_copies
from sharding.train_config import TrainConfig

FILE = "tokens.json"


@dataclass(frozen=True)
class _Mix:
    weights: list[float]
    holdout: float
    packing: bool
    has_validation: bool
    ordinary: int = 0
    has_replay: bool = False
    earlier_holdout: float = 0.0
    shuffle: bool = True

    def data(self, folder: Path) -> DataConfig:
        mix = [MixedSource(f"kept-{number}", weight) for number, weight in enumerate(self.weights)]
        validation = "kept-validation" * self.has_validation
        return DataConfig(
            mix=mix,
            holdout=self.holdout,
            packing=self.packing,
            validation=validation,
            kept_tokens=str(folder),
            ordinary=[f"kept-ordinary-{number}" for number in range(self.ordinary)],
            replay="kept-replay" * self.has_replay,
            earlier_holdout=self.earlier_holdout,
            shuffle=self.shuffle,
        )


_MIX = TypeAdapter(_Mix)


def shared_files(data: DataConfig) -> dict[str, Path | bytes]:
    """Return by their names the files for the members. There are none unless all sources have kept ids."""
    folder = Path(data.kept_tokens)
    mix = _Mix(
        [weight for _, weight in data.sources()],
        data.holdout,
        data.packing,
        bool(data.validation),
        len(data.ordinary),
        bool(data.replay),
        data.earlier_holdout,
        data.shuffle,
    )
    unused = set() if mix.earlier_holdout else {"earlier_holdout"}  # a stored version has the hash of this file
    unused |= {"shuffle"} if mix.shuffle else set()
    files: dict[str, Path | bytes] = {FILE: _MIX.dump_json(mix, exclude=unused)}
    for own, shared in zip(data.all_sources(), mix.data(folder).all_sources(), strict=True):
        if not id_store.paths(folder, kept_name(own))[0].exists():
            return {}
        names = kept_name(own), kept_name(shared)
        for name, new in (names, map(key_without_copies, names)):
            pairs = zip(id_store.paths(folder, name), id_store.paths(folder, new), strict=True)
            files |= {renamed.name: path for path, renamed in pairs if path.exists()}
    return files | ({VALIDATION: folder / VALIDATION} if (folder / VALIDATION).exists() else {})


def shared_data(folder: Path) -> DataConfig | None:
    """Return the settings that read what `shared_files` has named; None until that is here. Raises DataError."""
    try:
        data = _MIX.validate_json((folder / FILE).read_bytes()).data(folder)
    except FileNotFoundError:
        return None
    except OSError, ValueError:
        raise DataError(f"{folder / FILE} is damaged. Delete its folder, which is then written again.") from None
    # Otherwise the name of a source would be looked up on this machine.
    if not data.mix or any(find_kept(one) is None for one in data.all_sources()):
        raise DataError(f"{folder} lacks tokens. Delete it, and it is written again.")
    return data


@dataclass(frozen=True)
class OpenSharedTokens:
    """Implements `TokenSourceOpener` for a member of a club, to whom the others send the tokens."""

    folder: Path
    train: TrainConfig
    begin: FirstSample
    fingerprint: str = ""
    may_arrive: bool = True

    def __call__(self) -> CorpusTokens | MixedTokens | None:
        """Open them; return None until they are here. Raises DataError."""
        data = shared_data(self.folder)
        return (
            None if data is None else OpenTokens(replace(data, fingerprint=self.fingerprint), self.train, self.begin)()
        )
