"""Implements `--preview`: shows what a corpus of files would give, since tokenising a large one takes days."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.corpus.files import TextFiles, readable
from orchestrator.data.corpus.parts import Part
from orchestrator.data.corpus.saved_dataset import SavedDataset
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes
from orchestrator.data.stored.shards import find_shards
from orchestrator.data.tokens.id_writing import text_of
from orchestrator.run.preparation.data_summary import reading_lines
from orchestrator.telemetry.format.text import size

_SHOWN_CHARACTERS = 400


def preview_lines(data: DataConfig, count: int) -> Iterator[str]:
    """Yield the files of one source, and the first document of `count` evenly spaced ones. Raises DataError."""
    notes = Notes()
    corpus = None if find_shards(data.source) else open_corpus(data, notes)
    if not isinstance(corpus, TextFiles):
        raise DataError(f"--preview is for files of text, and '{data.source}' is something else; leave it out.")
    listing = corpus.listing()
    names = listing.names
    with readable(f"data.source '{data.source}'"):
        stored = sum(listing.describe(name).size for name in names)
    span = f"{len(names):,} files, from {names[0]} to {names[-1]}" if len(names) > 1 else names[0]
    yield f"Taken: {span} ({size(stored)} as stored)."
    yield from reading_lines(notes, data.source, 0)
    places = {(len(names) - 1) * number // max(1, count - 1) for number in range(count)}
    for name in (names[place] for place in sorted(places)):
        part = Part(replace(listing, names=[name]), 0, is_saved_dataset=isinstance(corpus, SavedDataset))
        first = [text_of(document).decode(errors="replace") for document in islice(part.open(data, Notes()), 1)]
        yield f"\n{name} {'begins with:' if first else 'has no document.'}"
        for text in first:
            yield text[:_SHOWN_CHARACTERS] + (" ..." if len(text) > _SHOWN_CHARACTERS else "")
