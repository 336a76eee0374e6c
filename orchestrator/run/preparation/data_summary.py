"""Formats what a run prints about its data at the start, so that a user sees whether they are the right ones.

`resolve_data` calls `data_lines` and `overlap_lines` once the corpus is open. They give its size, the passes over it,
what was read and left out, and warnings with a remedy. Throughout, `found` is the description of the opened data,
`asked` the section `train` before the data have decided its sizes, and `begun` the progress of a resumed run.

A source is plain text, which is cut into samples; separate rows or conversations (`found.conversations`), which may be
preference pairs (`has_pairs`); or token ids that another program has made (`has_given_ids`). A mix has one description
for each source in `found.parts`. A *lesson* (`train.objective=teach`) formats its own lines.
"""

from __future__ import annotations

from collections.abc import Iterator

from orchestrator.config.extension import kind_of_run
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import EXAMPLE_FACTS
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.row_lines import row_lines
from orchestrator.data.samples.conversations import ConversationCounts
from orchestrator.data.samples.description import Copies, DataDescription
from orchestrator.data.samples.overlap import find_overlap
from orchestrator.data.samples.source import OpenTokens
from orchestrator.environment.output.shareable import shareable
from orchestrator.run.checkpoints.resumed_data import Progress
from orchestrator.run.preparation.data_sizes import longest_length
from orchestrator.run.preparation.lesson_hook import lesson_rules
from orchestrator.telemetry.format.text import count, shorten, size
from sharding.train_config import TrainConfig

MAX_PASSES = 4
"""Up to about four, repeated text is nearly as good as new text (Muennighoff et al. 2023)."""
MANY_CUT = 0.05
"""The run warns if more than this share of the rows is cut or left out."""
MANY_UNKNOWN = 0.01
"""The run warns from this share of unknown tokens on."""
MANY_SHARED = 0.05
"""The run warns if training has this share of the validation's passages."""
MOST_SHARED = 0.5
"""Unrelated texts share passages, too, such as licences. Above this share, the validation is a part of the corpus."""


def data_summary(found: DataDescription, seq_len: int) -> str:
    """Describe a corpus in one line, with its beginning."""
    return f"{_size_line(found, f'train.seq_len={seq_len}')} {beginning(found)}"


def beginning(found: DataDescription) -> str:
    """Return a quotation of the corpus's beginning. Keep it out of reports, which people pass on."""
    first = found.parts[0][2] if found.parts else found
    introduction = "It begins with" if first.conversations is None else "Only answers count, such as"
    if first.conversations is not None and first.row_noun == "row":
        introduction = "What counts of the first row begins with"
    return f"{introduction}: {shorten(found.beginning, 60)}"


def data_lines(
    found: DataDescription, config: RunConfig, asked: TrainConfig | None = None, begun: Progress | None = None
) -> list[str]:
    """Return a line on the size of the corpus and the passes over it, and one for each thing worth knowing.

    `asked` is the section `train` before the data have decided its sizes. `begun` is where the run resumes.
    """
    train = config.train
    begun = begun if begun and begun.updates else Progress(config.optimizer.schedule_start)
    if found.lesson is not None:
        return lesson_rules().data_lines(found, config, asked or train, begun)
    lines = _training_lines(found, config, asked or train, begun)
    if found.columns:
        plural = "s" if len(found.columns) > 1 else ""
        lines.append(f"The loss gets the column{plural} {', '.join(map(str, found.columns))}.")
    if (validation := found.validation) is not None:
        samples_each = 2 if validation.has_pairs else 1
        used = min(validation.train_windows, train.validation_samples) // samples_each
        more = "; train.validation_microbatches takes more" if used * samples_each < validation.train_windows else ""
        total = counted(validation.train_windows // samples_each, "pair" if validation.has_pairs else "sample")
        reasons = shortened_counts(validation.conversations, length_words(config)) if validation.conversations else []
        shortened = "".join(f", {reason}" for reason in reasons)
        lines.append(f"Validation data: {total}{shortened}. Each validation uses {used:,}{more}.")
        lines += [f"  {line}" for line in reading_lines(validation.notes, config.data.validation, validation.tokens)]
    if asked is not None and asked.auto_seq_len and kind_of_run(config).speaks_of_settings:
        lines.append(f"train.seq_len=auto is {train.seq_len:,} tokens.")
    if asked is not None and asked.epochs:
        earlier = min(begun.updates, train.steps)
        after = f" after the {earlier:,} of the checkpoint" if earlier else ""
        lines.append(f"train.epochs={asked.epochs:g} is {counted(train.steps - earlier, 'step')}{after}.")
    return lines


def overlap_lines(found: DataDescription, config: RunConfig, *, has_begun: bool) -> list[str]:
    """Return lines on how much of `data.validation` is also trained on.

    Equal documents of text are left out of training, but token ids and parts of documents cannot be.

    It reads both. Raises DataError; ConfigError if that is most of the validation, unless the training `has_begun`.
    """
    held_out = found.validation
    if held_out is None or config.train.teaches:
        return []
    where = "the training data"
    if held_out.conversations is not None:
        shared = [counted(found.shared, held_out.row_noun)] if found.shared else []
        share = found.shared / held_out.documents
    else:
        *trained, validation = OpenTokens(config.data, config.train).corpora(lambda: None)
        overlap = find_overlap([corpus for corpus in trained if corpus.index is None], validation)
        shared = [counted(overlap.documents, "document")] if overlap.documents else []
        share = overlap.passages
        if share >= MANY_SHARED:
            shared.append(f"about {share * 100:.0f} % of the text")
        if 0 < overlap.compared < 1:
            where = f"the {overlap.compared * 100:.2g} % of the training data that were searched"
            if not shared:
                return [f"No document of the validation is in {where}."]
    fault = f"{where} have {' and '.join(shared)} of the validation, too"
    if share > MOST_SHARED and not has_begun:
        raise ConfigError(
            f"Held-out text must not be trained on, but {fault}: take it out of {config.data.named}, or leave "
            "data.validation out, so that the run holds out a part itself."
        )
    return [f"Warning: {fault}, so its loss will be too low."] if shared else []


def _training_lines(found: DataDescription, config: RunConfig, asked: TrainConfig, begun: Progress) -> list[str]:
    if not found.parts:
        return _source_lines(found, config.data.sources()[0][0].source, 1.0, config, asked, begun)
    lines = [f"Training data: {count(found.tokens)} tokens of {len(found.parts)} sources."]
    for source, share, part in found.parts:
        first, *more = _source_lines(part, source, share, config, asked, begun)
        lines.append(f"{shareable(source)}, {share * 100:.3g} % of the samples: {first.partition(': ')[2]}")
        lines += [f"  {line}" for line in more]
    return lines


def file_lines(found: DataDescription, config: RunConfig, name: str) -> list[str]:
    """Return what is worth knowing of one source, whatever the length of a run."""
    lines = [_size_line(found, f"{config.train.seq_len:,} tokens"), *_taken_and_left(found.notes, name)]
    lines += _copies(found.copies, "conversation" if found.conversations else "document")
    return [*lines, *_lacks(found), *_fit(found.notes, found.tokens)]


def source_notes(found: DataDescription, name: str) -> list[str]:
    """Return what was taken and left of one source, and how its tokenizer fits it."""
    return [*_taken_and_left(found.notes, name), *_lacks(found), *_fit(found.notes, found.tokens)]


def reading_lines(notes: Notes, source: str, tokens: int) -> list[str]:
    """Return what is worth knowing of reading and encoding a source."""
    return [*_taken_and_left(notes, source.rpartition("/")[2]), *_fit(notes, tokens)]


def _source_lines(
    found: DataDescription, source: str, share: float, config: RunConfig, asked: TrainConfig, begun: Progress
) -> list[str]:
    """Return the lines about one source, which gives this `share` of the run's samples."""
    train = config.train
    passes = share * begun.samples_after(train) / found.samples
    lines = [f"{_size_line(found, length_words(config))} The run makes {_passes(passes)} over them."]
    if found.packed_rows:
        lines.append(f"They are packed into {counted(found.packed_rows, 'sample')} of {train.seq_len:,} tokens.")
    elif config.data.packing and found.conversations is not None and found.train_windows > 1:
        wanted = 2 * found.conversations.longest - 1
        advice = f"; with train.seq_len={wanted}, any two do" if wanted <= longest_length(config) else ""
        place = "sample" if found.row_noun == "row" else "row"
        lines.append(f"Each {found.row_noun} has a {place} to itself, because no two fit into one{advice}.")
    elif found.conversations is not None and found.row_noun == "row":
        lines.append("Each row is a sample of its own.")
    elif found.has_given_ids and found.bytes:  # a file of ids has no rows, and counts no bytes
        lines.append(
            "The rows are joined, with no token between them, and cut into samples. "
            "With data.join_rows=false, each is a sample of its own."
        )
    lines += _taken_and_left(found.notes, source.rpartition("/")[2])
    lines += _copies(found.copies, found.row_noun if found.conversations else "document")
    lines += [*_lacks(found), *_fit(found.notes, found.tokens)]
    if (counts := found.conversations) is not None:
        rows = found.documents // 2 if found.has_pairs else found.documents
        if counts.cut + counts.beyond > MANY_CUT * rows and counts.longest > train.seq_len + 1:
            what = "rows" if found.row_noun == "row" else kind_of_run(config).row_noun
            lines.append(
                f"Warning: {counts.cut + counts.beyond:,} of {rows:,} {what} are cut or left out, and an answer that "
                f"is cut does not teach the model to end. {length_advice(counts.longest - 1, config, asked)}"
            )
    is_chosen = asked.auto_steps and len(config.data.mix) < 2  # few rows need more passes to teach anything
    if passes > MAX_PASSES and source != EXAMPLE_FACTS and not is_chosen:  # those facts are to be learned by heart
        left = int(MAX_PASSES * found.samples / share) - begun.samples
        steps = left // (train.num_microbatches * train.microbatch_size)
        if steps > 0:
            fewer = f"train.steps={begun.updates + steps}"
        elif begun.samples:
            fewer = "an earlier checkpoint"
        else:
            fewer = "smaller steps (train.num_microbatches, train.microbatch_size)"
        lower_weight = ", a lower weight" if len(config.data.mix) > 1 else ""
        lines.append(
            f"Warning: with {_passes(passes)}, the model may learn the data by heart. For at most {MAX_PASSES}, use "
            f"more data{lower_weight} or {fewer}."
        )
    return lines


def length_advice(needed: int, config: RunConfig, asked: TrainConfig) -> str:
    """Return what helps against cut rows, if the longest one needs this length."""
    limit = longest_length(config)
    if needed <= limit:
        return f"Set train.seq_len={'' if asked.auto_seq_len else 'auto, or '}{needed} for all of them."
    longer = f", and set train.seq_len={limit}" if config.train.seq_len < limit else ""
    return f"The model reads at most {limit:,} tokens: divide or shorten the longer conversations{longer}."


def length_words(config: RunConfig) -> str:
    """Return the length of a sample for a message: as the setting, or in tokens if the run's users know no settings."""
    length = config.train.seq_len
    return f"train.seq_len={length}" if kind_of_run(config).speaks_of_settings else f"{length:,} tokens"


def _size_line(found: DataDescription, limit: str) -> str:
    amount = f"{size(found.bytes)}, {count(found.tokens)} tokens"
    if found.has_given_ids:
        amount = f"{count(found.tokens)} token ids"
        if found.conversations is None:
            has_documents = found.documents > 1 and not found.bytes
            documents = f" in {counted(found.documents, 'document')}" if has_documents else ""
            return f"Training data: {amount}{documents}."
    if found.conversations is None:
        return f"Training data: {counted(found.documents, 'document')}, {amount}."
    if found.has_pairs:
        pairs = _pair_uses(found, found.conversations, limit)
        return f"Training data: {counted(found.documents // 2, 'pair')}, {amount}: {pairs}."
    uses = [f"{found.train_windows:,} to train on", f"{found.validation_windows:,} held out"]
    return (
        f"Training data: {found.documents:,} {found.row_noun}s, {amount}: "
        f"{', '.join(uses + shortened_counts(found.conversations, limit))} "
        f"(the longest has {found.conversations.longest:,} tokens)."
    )


def _pair_uses(found: DataDescription, counts: ConversationCounts, limit: str) -> str:
    uses = (
        (found.train_windows // 2, "to train on"),
        (found.validation_windows // 2, "held out"),
        (counts.unanswered, "left out without two answers"),
        (counts.beyond, f"left out because the answers do not differ within {limit}"),
        (counts.cut, f"cut at {limit} (the longest has {counts.longest:,} tokens)"),
    )
    return ", ".join(f"{number:,} {use}" for number, use in uses if number)


def shortened_counts(counts: ConversationCounts, limit: str) -> list[str]:
    """Return how many conversations are cut or left out, for each reason."""
    reasons = (
        (counts.unanswered, "left out without an answer"),
        (counts.beyond, f"left out for no answer within {limit}"),
        (counts.cut, f"cut at {limit}"),
        (counts.idle, "without a token that counts"),
    )
    return [f"{number:,} {reason}" for number, reason in reasons if number]


def _passes(passes: float) -> str:
    if passes >= 10:
        written = f"{passes:,.0f}"
    elif passes >= 0.001:
        written = f"{passes:.2g}"
    else:
        written = "less than 0.001"
    return "1 pass" if written == "1" else f"{written} passes"


def counted(number: int, thing: str) -> str:
    """Return a number with its noun, such as `3 steps`."""
    return f"{number:,} {thing}{'' if number == 1 else 's'}"


def _examples(examples: list[str], of: int) -> str:
    more = f" and {of - len(examples):,} more" if of > len(examples) else ""
    return ", ".join(shorten(example, 80) for example in examples) + more


def _taken_and_left(notes: Notes, source: str) -> Iterator[str]:
    """Yield lines on the files that were read, and on the files and rows that were left out or changed."""
    taken = notes.of(Topic.TAKEN)
    # Naming the files adds nothing if the source is the only one, unless a .txt was read as something else than text.
    readings = [(kind == "text" or not source.endswith(".txt"), names) for kind, _, names in taken]
    is_evident = readings == [(True, [source])]
    if taken and not is_evident:
        yield f"Files read: {'; '.join(f'{_examples(names, number)} (as {kind})' for kind, number, names in taken)}."
    if lists := [example for _, _, examples in notes.of(Topic.LIST) for example in examples]:
        yield f"The rows are those of {_examples(lists, notes.total(Topic.LIST))}."
    left = [f"{_examples(names, number)} ({reason})" for reason, number, names in notes.of(Topic.LEFT)]
    left += [f"{counted(number, 'row')} {why} ({places[0]})" for why, number, places in notes.of(Topic.SKIPPED)]
    if held := notes.total(Topic.HELD_OUT):
        left.append(f"{counted(held, 'document')} that the validation or evaluation has, too")
    if left:
        yield f"Left out: {'; '.join(left)}."
    yield from row_lines(notes)
    for _, number, names in notes.of(Topic.INVALID):
        yield (
            f"Warning: the text has {counted(number, 'byte')} of invalid UTF-8 ({', '.join(names)}). If they are of "
            "another encoding, set data.encoding."
        )
    for mark, number, _ in notes.of(Topic.MARKS):
        yield f"{mark} ends a document {counted(number, 'time')}; data.split_at_marks=false would make it plain text."


def _copies(copies: Copies, thing: str) -> Iterator[str]:
    """Yield a line on the documents that equal an earlier one, and on what was done about them."""
    if not copies.count:
        return
    equal = f"{counted(copies.count, thing)} {'is' if copies.count == 1 else 'are'} equal to an earlier one"
    if copies.leak:
        yield f"Warning: {equal}, and too little else is there: validation has text that is trained on. Add other data."
    elif copies.left_out:
        yield f"{equal} and left out, as training would otherwise see most of the held-out text."
    elif copies.unused:
        yield f"{equal}; validation leaves out {counted(copies.unused, 'sample')} with such text."
    else:
        yield f"{equal}."


def _lacks(found: DataDescription) -> Iterator[str]:
    """Yield what the tokenizer lacks for this kind of corpus."""
    if found.has_given_ids:
        if found.tokenizer == "bytes":
            yield "The ids are taken as bytes. If they are not, set data.tokenizer, or without one model.vocab_size."
        return
    if found.row_noun == "conversation" and found.conversations is not None and not found.has_own_template:
        yield "The tokenizer has no chat template, so turns begin with the lines 'User:' and 'Assistant:'."
    if not found.has_separator and found.conversations is None and found.documents > 1:
        yield "Warning: the tokenizer has no end-of-text token, so nothing separates the documents."


def _fit(notes: Notes, tokens: int) -> Iterator[str]:
    """Yield lines on the signs that the tokenizer does not fit the corpus."""
    advice = "Use a tokenizer for its language, or data.tokenizer=bpe."
    unknown = notes.total(Topic.UNKNOWN)
    if (share := unknown / max(1, tokens)) >= MANY_UNKNOWN:
        yield f"Warning: {share * 100:.0f} % of the tokens are unknown to the tokenizer; that text is lost. {advice}"
    elif unknown:
        yield f"The text has {counted(unknown, 'unknown token')}."
    for _, thousandths, letters in notes.of(Topic.DROPPED):
        yield f"Warning: the tokenizer drops {thousandths / 10:g} % of the letters, such as {letters[0]}. {advice}"
    for _, number, names in notes.of(Topic.SPECIAL):
        yield f"Names of special tokens ({', '.join(names)}) are read as plain text, {counted(number, 'time')}."
