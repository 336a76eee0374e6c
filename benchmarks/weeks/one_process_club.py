"""Trains a club's versions in this process, with the product's data, losses, scores and rule for taking over."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import torch

from orchestrator.club.folder.settings import DEFAULTS
from orchestrator.club.formats.versions import Source, Version, VersionState, is_worse
from orchestrator.club.versions.learned_rows import with_replay
from orchestrator.club.versions.version_data import empty_data_folder
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.microbatches import Microbatches
from orchestrator.data.samples.source import OpenTokens
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.lessons.scores import Scores
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.reference.training import ReferenceStep, train_whole_model
from sharding.model.stage import whole_model


class OneProcessClub:
    """Each version starts from the one that answers, as with `tessera host --continue`."""

    def __init__(
        self, folder: Path, say: Callable[[str], None], settings: Sequence[str] = (), shipped: str = "club.yaml"
    ) -> None:
        self._shipped = shipped
        self._folder = folder
        self._say = say
        self._settings = settings
        self.config = self._loaded(())
        self.model = whole_model(self.config.model, self.config.train.seed)
        self.versions: list[Version] = []
        self.answering: Version | None = None
        self.tokens: Microbatches | None = None
        """The samples of the last version."""
        self._weights = {0: self._adapter()}

    def train(self, own: Path, contributed: Sequence[Path] = (), *, replays: bool = True) -> Version:
        """Train the next version, and leave it in `model`. Without `replays`, it has only the new rows to train on."""
        began = time.process_time()
        parent = self.answering
        sources = (Source("host", own.name, 0), *(Source("member", one.name, 0, one.stem) for one in contributed))
        version = Version(len(self.versions) + 1, parent=parent.number if parent else 0, sources=sources)
        self.restore()
        kept = empty_data_folder(self._folder, version.number)
        config = self._loaded([own, *contributed])
        config = resolve_data(with_replay(config, [*self.versions, version], self._folder, kept, self._say))
        tokens: Microbatches = OpenTokens(config.data, config.train)()
        if not replays:
            alone = OpenTokens(replace(config.data, ordinary=[], replay=""), config.train)()
            tokens.train_sample = alone.train_sample  # type: ignore[method-assign]
        self.tokens = tokens
        steps: list[ReferenceStep] = []
        train_whole_model(self.model, config.optimizer, config.train, tokens, steps.append)  # type: ignore[arg-type]
        scores = Scores.of(steps[0].set_losses, steps[-1].set_losses, parent.scores if parent else None)
        assert scores is not None
        version = replace(version, state=VersionState.FINISHED, steps=len(steps) - 1, scores=scores)
        self.versions.append(version)
        self._weights[version.number] = self._adapter()
        if parent is None or not is_worse(version, parent):
            self.answering = version
        seconds = time.process_time() - began
        self._say(f"{own.name}: {version.steps} of {config.train.steps} steps, {seconds:.0f} s.")
        self._say("\n".join(f"  {line}" for line in (*scores.lines(), scores.problem) if line))
        return version

    def restore(self) -> None:
        """Put the version that answers into `model`."""
        self.model.load_state_dict(self._weights[self.answering.number if self.answering else 0], strict=False)

    def _adapter(self) -> dict[str, torch.Tensor]:
        return {name: one.detach().clone() for name, one in self.model.named_parameters() if one.requires_grad}

    def _loaded(self, files: Sequence[Path]) -> RunConfig:
        data = [f"data.mix=[{', '.join(f'{{source: {one}}}' for one in files)}]", "data.source=stdlib"] * bool(files)
        return load(str(RUN_CONFIGS / self._shipped), [*self._settings, *data], defaults=DEFAULTS)
