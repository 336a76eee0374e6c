"""Recognises what a published dataset, or its download, has beside its documents.

Such *side files* are licences, checksums, lists of addresses, statistics, scripts, and arrays of labels or masks.
`Selection.of_dataset` leaves them out. The same names may be part of a person's own texts, so most rules apply only if
the other files look like a dataset: files of rows (JSON, CSV, Parquet), or numbered or compressed *shards* of text.
`peek` returns the beginning of a file.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from orchestrator.data.corpus.splits import COMPRESSED, ROWS, TRAIN, is_named_held_out

PEEKED_BYTES = 2**13
"""The length of what `peek` returns of a longer file."""

_ABOUT = re.compile(
    r"(readme|licen[cs]e|copying|notice|citation|changelog)([._-]\w+)?(\.(md|txt|rst))?"
    r"|licen[cs]e[._-](cc0?|odc|odbl|cdla|apache|mit|bsd|[al]?gpl|mpl)([._-](by|sa|nc|nd|clause|v?\d+))*(\.(md|txt))?"
    r"|dataset_(infos?|dict)\.json|dataset-metadata\.json|(md5|sha\d*|check)_?sums?(\.\w+)?"
)
_ABOUT_DOWNLOAD = re.compile(r"(licen[cs]es|datasheet|data(set)?[_-]?card|terms([_-]of[_-]use)?)(\.(md|txt|rst))?")
"""Names that a person's own texts may have, too."""
_SCRIPT = re.compile(r"[^/]*\.(py|sh|ipynb)")
_OF_PIPELINE = re.compile(r"(scripts?|tools)/.*\.(py|sh|ipynb|slurm|sbatch)|(.*/)?logs?/.*\.(log|out|err)")
_OF_LOGS = re.compile(r"(?<![a-z])logs?(?![a-z])", re.IGNORECASE)
_NUMBERED = re.compile(r"\d\d")
# Such as `wiki.txt.gz` or `train-001.txt`.
_TEXT_SHARD = re.compile(r".*\.te?xt\.(gz|bz2|xz|zstd?)|(.*[/._-])?train[._-]?\d[\d_-]*(of[\d_-]+)?\.txt", re.DOTALL)
# Such as `stats.json`, `train_manifest.csv`, `wet.paths.gz` or `wget-log`.
_BOOKKEEPING = re.compile(
    r"(.*[._-])?(stats|statistics|meta|metadata|manifest|index|licenses|languages|results|croissant|schema|summary)"
    r"\.(jsonl?|csv|tsv|ya?ml)|.*\.paths(\.gz)?|wget-log.*|robots\.txt|index\.html.*|(download|wget|aria2c?)\.log"
    r"|task_\d{5}\.log"
)
_FILE = rb"\S+\.(gz|zstd?|xz|bz2|parquet|jsonl?)"
_SIZE_OR_TIME = rb"(\d[\d.,:+TZ-]*+([kKMGT]i?)?B?|[kKMGT]i?B|Bytes|Jan|Feb|Mar|Apr|May|Ju[nl]|Aug|Sep|Oct|Nov|Dec)"
_LISTED = re.compile(
    rb"(\w+://\S+|[0-9a-fA-F]{32,128}([ \t*]+.+)?|" + _FILE + rb"([ \t]+\w+)*|#.*"
    rb"|[\w-]+ ?\(.+\) ?= ?[0-9a-fA-F]{32,128}"  # the checksums of BSD and OpenSSL
    rb"|[ \t]+(out|dir|checksum)=\S+"  # aria2's options of an address
    rb"|total \d\S*|(-[rwx-]{9}\S? +\d+ +\S+ +\S+)?[ \t]*+(" + _SIZE_OR_TIME + rb"[ \t]++){1,6}" + _FILE + rb")?\s*"
)
"""A line of a list of addresses, checksums or files: a URL, a line of `sha256sum` or `ls -l`, or `a.jsonl.gz 1234`."""
_ADDRESS = re.compile(rb"^\w+://\S+\.(gz|zstd?|xz|bz2|parquet|jsonl?)(\?\S*)?\s*$", re.MULTILINE)
_MAX_LISTED = 1024
"""The bytes of a line in such a list."""
_TEXT_FIELD = re.compile(
    rb"\b(text|(raw_)?content|body|story|article|sentence|messages|conversations|prompt|instruction|question|chosen)\b",
    re.IGNORECASE,
)
_PROSE = re.compile(rb"(\b[A-Za-z]+[,.]? ){3}[A-Za-z]|[\x80-\xff]{6}")
_NO_IDS = re.compile(
    r"(?<![a-z])(labels|lengths|lens|masks?|offsets|idx|index|indices|embeddings|scores|weights)(?![a-z])"
)
"""Words in the names of arrays that accompany token ids."""
# Such as `attention_mask`, `position_ids` or `doc_lens`, and all words of `_NO_IDS`.
_COMPANION = re.compile(
    r"(?<![a-z])((attention|attn|loss|labels?|pad(ding)?)[_-]?masks?|(pos(ition)?|(token[_-]?)?type|segment|doc(ument)?"
    rf"|seq(uence)?|label|target)[_-]?(ids?|lens|lengths)|positions|targets|label|sizes)(?![a-z])|{_NO_IDS.pattern}"
)
_IDS = re.compile(r"(?<![a-z])(inputs?|tokens?|ids)(?![a-z])")
_MAX_PEEKED = 200
"""With more other files than this, apart from lists, a folder is no download."""


def is_about(path: str) -> bool:
    """Whether a file's name is that of a dataset's card, licence or list of checksums."""
    return bool(_ABOUT.fullmatch(path.rpartition("/")[2].lower()))


def side_files(paths: Sequence[str], peek: Callable[[str], bytes]) -> set[str]:
    """Return the files that only describe the files of rows among `paths`. `peek` returns the beginning of one.

    There are three kinds of folders:

    - Without files of rows, the corpus is plain text, and `_beside_text_shards` decides.
    - If all files but those of rows are lists, bookkeeping, licences or scripts, the folder is a download, and all of
      those are side files.
    - Otherwise it also has a person's own texts. Beside compressed rows or Parquet, the lists, bookkeeping and licences
      are still side files. Beside uncompressed rows, nothing is.
    """
    rows = {path for path in paths if ROWS.fullmatch(path.lower()) and not is_about(path)}
    if not rows:
        return _beside_text_shards(paths, peek)
    others = [path for path in paths if path not in rows]
    side = _lists_and_bookkeeping(others, lambda path: _is_list(peek(path)))
    compressed = {path for path in rows if COMPRESSED.search(path.lower()) or path.lower().endswith(".parquet")}
    loose = rows - compressed
    if compressed and len(loose) <= _MAX_PEEKED:
        depth = min(path.count("/") for path in compressed)
        side |= {path for path in loose if _describes_rows(path, path.count("/") < depth, peek)}
    side |= _attributes(rows)
    if compressed:
        side |= {path for path in others if _ABOUT_DOWNLOAD.fullmatch(_name(path))}
    described = set(filter(_is_card_or_script, others))
    described |= _of_pipeline(compressed, others)
    if side.union(described).issuperset(others):  # among a person's texts, a README or a script is one of them
        return side | described
    if not compressed:
        return set()
    return side | {path for path in described if is_about(path)}


def _beside_text_shards(paths: Sequence[str], peek: Callable[[str], bytes]) -> set[str]:
    """Return the side files of a corpus of plain text. A list among texts is one only if it names a file of those."""
    shards = {path for path in paths if _TEXT_SHARD.fullmatch(path.lower())}
    if not shards:
        return set()
    names = {_name(path).encode("utf-8", "replace") for path in shards}

    def lists_shards(path: str) -> bool:
        beginning = peek(path)
        return _is_list(beginning) and not names.isdisjoint(re.split(rb"[\s/*()?=]+", beginning.lower()))

    others = [path for path in paths if path not in shards]
    side = _lists_and_bookkeeping(others, lists_shards)
    rest = [path for path in others if path not in side]
    if len(rest) > _MAX_PEEKED:
        return set()
    lists = set(filter(lists_shards, side))
    is_download = bool(lists) or any(_NUMBERED.search(_name(path)) or TRAIN.search(_name(path)) for path in shards)
    unknown = set(rest) - _of_pipeline(shards, rest)
    if is_download and all(_is_card_or_script(path) or _has_addresses(peek(path)) for path in unknown):
        return set(others)
    return lists


def _of_pipeline(shards: set[str], others: Sequence[str]) -> set[str]:
    """Return the scripts and logs of what has made or fetched numbered shards, unless the shards are logs too."""
    if not any(_NUMBERED.search(_name(path)) for path in shards) or any(map(_OF_LOGS.search, shards)):
        return set()
    return {path for path in others if _OF_PIPELINE.fullmatch(path.lower())}


def _lists_and_bookkeeping(paths: Sequence[str], is_list: Callable[[str], bool]) -> set[str]:
    """Return the paths that are lists or bookkeeping files.

    None are returned if too many other files show that they are part of a corpus of texts.
    """
    side = set()
    for seen, path in enumerate(paths, start=1):
        if _BOOKKEEPING.fullmatch(_name(path)) or is_list(path):
            side.add(path)
        elif seen - len(side) > _MAX_PEEKED:
            return set()
    return side


def address_lists(paths: Sequence[str], peek: Callable[[str], bytes]) -> list[str]:
    """Return the lists of the addresses of a corpus's files, if `paths` have only those and what describes them."""
    lists = []
    for path in paths:
        if _is_card_or_script(path) or _BOOKKEEPING.fullmatch(_name(path)):
            continue
        if not (_name(path).endswith((".txt", ".urls", ".list", ".lst")) and _has_addresses(peek(path))):
            return []
        lists.append(path)
    return lists


def _has_addresses(beginning: bytes) -> bool:
    return bool(_ADDRESS.search(beginning)) and _is_list(beginning)


def is_named_companion(path: str) -> bool:
    """Whether a file's name says that it has masks, labels, positions or the like, and no token ids."""
    return bool(_COMPANION.search(_name(path)))


def companions(paths: Sequence[str]) -> set[str]:
    """Return the arrays that accompany another one, as `train_mask.bin` does `train.bin` or `train_input_ids.npy`.

    Without that other file, a word such as `labels` may be the subject of a corpus.
    """
    named = {path for path in paths if _COMPANION.search(path.lower())}
    if not named:
        return set()
    of_ids = {_array_stem(path, _IDS) for path in paths if path not in named}
    return {path for path in named if _array_stem(path, _COMPANION) in of_ids}


def _array_stem(path: str, content: re.Pattern[str]) -> tuple[str, ...]:
    """Return the words of a path without its ending, and without those that say what the array has."""
    return tuple(re.findall(r"[^\W_]+", content.sub("", path.lower().rpartition(".")[0])))


def side_arrays(paths: Sequence[str]) -> set[str]:
    """Return the NumPy files that are not the corpus, such as the labels of rows or the lengths of documents."""
    arrays = {path for path in paths if path.lower().endswith(".npy")}
    if not arrays:
        return set()
    beside = arrays | companions([path for path in paths if path.lower().endswith((".npy", ".bin"))])
    if any(_is_corpus(path, arrays) for path in paths if path not in beside):
        return arrays
    named = {path for path in arrays if _NO_IDS.search(_name(path))}
    return set() if all(path in named or _is_card_or_script(path) for path in paths) else named


def _is_corpus(path: str, arrays: set[str]) -> bool:
    """Whether a file beside arrays has ids or rows to train on. OLMo describes each array in a `.csv.gz`."""
    name = _name(path)
    if is_named_held_out(path) or _BOOKKEEPING.fullmatch(name) or f"{path.removesuffix('.csv.gz')}.npy" in arrays:
        return False
    if name.endswith(".json"):  # most are settings
        return bool(TRAIN.match(name)) and "config" not in name
    return name.endswith((".bin", ".ds")) or bool(ROWS.fullmatch(name))


def _describes_rows(path: str, is_above: bool, peek: Callable[[str], bytes]) -> bool:
    """Whether an uncompressed file of rows is bookkeeping. `is_above` says that the compressed ones are in folders.

    Which field has the text is not known here, so a file with any sign of text is read.
    """
    name = _name(path)
    is_named_so = bool(_BOOKKEEPING.fullmatch(name))
    if not (is_named_so or (is_above and name.endswith((".json", ".csv", ".tsv")))):
        return False
    beginning = peek(path)
    may_have_prose = is_named_so and name.endswith(".json")  # a description, or the names of licences
    return not _TEXT_FIELD.search(beginning) and (may_have_prose or not _PROSE.search(beginning))


def _is_card_or_script(path: str) -> bool:
    return is_about(path) or bool(_SCRIPT.fullmatch(path.lower()))


def _name(path: str) -> str:
    return path.rpartition("/")[2].lower()


def _is_list(beginning: bytes) -> bool:
    """Whether a file's beginning has only lines of addresses, checksums or file names. A cut last line is ignored."""
    lines = beginning.removeprefix(b"\xef\xbb\xbf").splitlines()
    is_cut = len(beginning) >= PEEKED_BYTES and len(lines[-1]) <= _MAX_LISTED
    whole = lines[:-1] if is_cut else lines
    return any(line.strip() and not line.startswith(b"#") for line in whole) and all(map(_LISTED.fullmatch, whole))


def _attributes(rows: set[str]) -> set[str]:
    """Return the files in which Dolma's toolkit keeps scores, in a folder beside that of the documents."""
    parents = {f"/{path}".partition("/documents/")[0] for path in rows if "/documents/" in f"/{path}"}
    return {
        path for path in rows if "/attributes/" in f"/{path}" and f"/{path}".partition("/attributes/")[0] in parents
    }
