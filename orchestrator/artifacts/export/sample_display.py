"""Shows samples as the model gets them, with the tokens that count in the loss marked.

This is the output of `tessera data`. In a sample, a token that does not count in the loss is stored as `~id`, which is
negative; `plain_ids` undoes that.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from itertools import groupby

import numpy as np
from rich.console import Console
from rich.text import Text

from actors.interface.counted_tokens import plain_ids
from orchestrator.artifacts.export.text_stream import without_control_codes
from orchestrator.data.rows.documents import Values
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.microbatches import Microbatches
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.id_store import Tokens

OPENS = "⟦"
CLOSES = "⟧"
_SHOWN_NUMBERS = 12
MAX_READ_BYTES = 2 << 30
"""A source of up to this size is read again to find the rows of samples, which takes about a minute."""


def show_samples(
    configured: CorpusTokens | MixedTokens,
    numbers: Sequence[int],
    console: Console,
    *,
    held_out: bool = False,
    as_json: bool = False,
    source: Microbatches | None = None,
    microbatch_of: Mapping[int, int] | None = None,
) -> None:
    """Print the samples with these numbers.

    source: has the samples of a run, if its settings were changed while it trained.
    microbatch_of: sample -> its microbatch in a step, counted from 1. The samples' files and rows are then shown, too.
    """
    source = source or configured
    description = configured.description
    tokenizer = ChatTokenizer(configured.tokenizer)
    places = source.places(numbers, held_out=held_out, most_bytes=MAX_READ_BYTES) if microbatch_of else ()
    place_of = dict(zip(numbers, places, strict=False))
    sample = source.validation_sample if held_out else source.train_sample
    rows_in = source.validation_rows if held_out else source.train_rows
    for number in numbers:
        columns = rows_in(number)[0].columns if description.columns else {}
        ids = _without_padding(sample(number))
        runs = [(bool(counts), list(run)) for counts, run in groupby(ids, lambda token: token >= 0)]
        texts = [(counts, tokenizer.decode(plain_ids(np.array(run)), special=True)) for counts, run in runs]
        if as_json:
            shown = {"ids": plain_ids(ids).tolist(), "counted": (ids >= 0).tolist()} | _listed(columns, len(ids))
            if microbatch_of:
                shown |= {"sample": number + 1, "microbatch": microbatch_of[number], "place": place_of[number]}
            sys.stdout.write(json.dumps(shown | {"text": tokenizer.decode(plain_ids(ids), special=True)}) + "\n")
            continue
        name = (
            f"Pair {number // 2 + 1}, {('chosen', 'rejected')[number % 2]}"
            if description.has_pairs
            else f"Sample {number + 1}"
        )
        if microbatch_of:
            place = without_control_codes(place_of[number])
            name += f" (microbatch {microbatch_of[number]}{place and f'; {place}'})"
        console.print(
            Text(f"\n{name}: {len(ids):,} tokens, of which the {(ids >= 0).sum():,} in {OPENS} {CLOSES} count", "bold")
        )
        parts = (
            (f"{OPENS}{without_control_codes(text)}{CLOSES}", "green") if counts else without_control_codes(text)
            for counts, text in texts
        )
        console.print(Text.assemble(*parts))
        for column, values in columns.items():
            written = np.array2string(values, threshold=_SHOWN_NUMBERS, separator=", ")
            console.print(Text(f"{column}: {' '.join(written.split())}", "cyan"))


def _listed(columns: Values, length: int) -> dict[str, object]:
    """Return the entry `columns` of a sample with this many tokens; nothing if it has none."""
    listed = {name: (values[:length] if values.ndim else values).tolist() for name, values in columns.items()}
    return {"columns": listed} if listed else {}


def _without_padding(sample: Tokens) -> Tokens:
    """Return a sample up to its last counted token. Nothing predicts the first one, so that never counts."""
    ids = np.array(sample[: int(np.flatnonzero(sample >= 0).max(initial=0)) + 1], np.int32)
    ids[:1] = ~plain_ids(ids[:1])
    return ids
