"""Checks a lab's copy of the corpus on its login node, so that no job waits in a queue only to find it unusable."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from orchestrator.club.folder.remembered import SOURCES
from orchestrator.club.folder.start import printable
from orchestrator.club.formats.notice import Notice, write_founders
from orchestrator.club.system import System
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.sources import from_arguments
from orchestrator.data.config import NO_CORPUS, DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.fingerprint import has_same_corpora
from orchestrator.data.samples.source import describe
from orchestrator.data.stored.shards import find_shards
from orchestrator.data.stored.source_digest import check_complete
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.tickets.ticket import Ticket


def names_corpus(settings: Sequence[str]) -> bool:
    """Whether a lab's settings, as `key=value`, name a copy of the corpus."""
    own = from_arguments(settings)
    return bool(SOURCES & own.keys()) and own.get("data.source") != NO_CORPUS


def check_present(data: DataConfig) -> None:
    """Raise DataError unless all sources are there, with all shards. It needs no settings of the run."""
    sources = [source for source, _ in data.sources()]
    if data.validation:
        sources.append(replace(data, source=data.validation, mix=[]))
    for source in sources:
        if find_shards(source.source) is None:
            open_corpus(source)
    check_complete(data)


def check_copy(
    notice: Notice, ticket: Ticket, settings: Sequence[str], say: Callable[[str], None], system: System
) -> None:
    """Open the corpus as a lab's job would, and raise ConfigError unless it is that of a notice.

    Args:
        notice: with founders.
        ticket: of one of the lab's boxes.
        settings: the lab's own, as `key=value`.
        say: is called with each line for the person.
        system: of this machine.
    """
    if not names_corpus(settings):
        if notice.settings.get("data.source") == NO_CORPUS:
            say("You have named no copy of the corpus, so your jobs get their tokens from the labs that have one.")
        return
    say("Checking your copy of the corpus ...")
    noticed = replace(ticket, settings=notice.settings, data=notice.data, s3=notice.s3)
    # A degree that does not fit the model is no fault of the corpus, and the job chooses others.
    of_data = [setting for setting in settings if not setting.startswith("local.")]
    with tempfile.TemporaryDirectory() as folder:  # the lab's own folder changes only with its consent
        write_founders(Path(folder), notice)
        config = None
        try:
            config = system.ticket_config(noticed, Path(folder), of_data)
            check_present(config.data)
            resolve_data(config)
        except ValueError as error:
            why = _why_refused(error, config, notice)
            raise ConfigError(
                f"Your jobs could not use your copy of the corpus, so nothing is approved: {why} With "
                "data.source=none, your jobs get their tokens from the other labs."
            ) from None
    say("Your copy has the run's fingerprint.")


def _why_refused(error: ValueError, config: RunConfig | None, notice: Notice) -> str:
    """Return the cause and the remedy. A notice has no paths of the host, so each lab names its own copy of each."""
    version = notice.versions[-1]
    is_mix = ", " in version.data
    if config is not None and _has_run_corpora(config, notice):
        weights = ", or the weights of data.mix differ from the host's" * is_mix
        return (
            f"it has the run's tokens, but the run validates on other ones{weights}. Add data.validation= and the path "
            "of your copy of the host's validation data to `tessera join --approve`, or without a path if it has none."
        )
    why = str(error).partition(" Use the same data")[0].rstrip(".")
    if why.endswith("the tokenizers differ"):
        return (
            f"{why}. Add data.tokenizer= and the path of your copy of the host's tokenizer to `tessera join --approve`."
        )
    if is_mix:
        return (
            f"{why}. The run mixes {printable(version.data)}. Copy them again, or add data.mix= with the paths of your "
            "copies and the host's weights to `tessera join --approve`."
        )
    return (
        f"{why}. Copy the corpus again, or add data.source= and the path of another copy to `tessera join --approve`."
    )


def _has_run_corpora(config: RunConfig, notice: Notice) -> bool:
    with contextlib.suppress(ValueError):
        check_complete(config.data)
        return has_same_corpora(describe(config.data, config.train).fingerprint, notice.data.fingerprint)
    return False
