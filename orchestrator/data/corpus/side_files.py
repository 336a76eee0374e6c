"""Recognises what a published dataset, or its download, has beside its documents."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from orchestrator.data.corpus.splits import COMPRESSED, ROWS, TRAIN, is_named_held_out

PEEKED_BYTES = 2**13
"""The length of what `peek` returns of a longer file."""

_ABOUT = re.compile(
    r"(readme|licen[cs]e|copying|notice|citation|changelog)([._-]\w+)?(\.(md|txt|rst))?"
    r"|dataset_(infos?|dict)\.json|dataset-metadata\.json|(md5|sha\d*|check)_?sums?(\.\w+)?"
)
_ABOUT_DOWNLOAD = re.compile(r"(licen[cs]es|datasheet|terms([_-]of[_-]use)?)(\.(md|txt|rst))?")
"""Names that a person's own texts may have, too."""
_SCRIPT = re.compile(r"[^/]*\.(py|sh|ipynb)")
_BOOKKEEPING = re.compile(
    r"(.*[._-])?(stats|statistics|meta|metadata|manifest|index|licenses|languages|results|croissant|schema|summary)"
    r"\.(jsonl?|csv|tsv|ya?ml)|.*\.paths(\.gz)?|wget-log.*|robots\.txt|index\.html.*|(download|wget|aria2c?)\.log"
)
_LISTED = re.compile(
    rb"(\w+://\S+|[0-9a-fA-F]{32,128}([ \t*]+.+)?|\S+\.(gz|zstd?|xz|bz2|parquet|jsonl?)([ \t]+\w+)*|#.*)?\s*"
)
"""A line of a list of addresses, checksums or files."""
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
_MAX_PEEKED = 200
"""With more other files than this, a folder is no download of rows."""


def is_about(path: str) -> bool:
    """Whether a file's name is that of a dataset's card, licence or list of checksums."""
    return bool(_ABOUT.fullmatch(path.rpartition("/")[2].lower()))


def side_files(paths: Sequence[str], peek: Callable[[str], bytes]) -> set[str]:
    """Return the files that only describe the files of rows among `paths`. `peek` returns the beginning of one."""
    rows = {path for path in paths if ROWS.fullmatch(path.lower()) and not is_about(path)}
    if not rows:
        return set()
    others = [path for path in paths if path not in rows]
    side = set()
    if len(others) <= _MAX_PEEKED:
        side = {path for path in others if _is_list(peek(path)) or _BOOKKEEPING.fullmatch(_name(path))}
    packed = {path for path in rows if COMPRESSED.search(path.lower()) or path.lower().endswith(".parquet")}
    loose = rows - packed
    if packed and len(loose) <= _MAX_PEEKED:
        depth = min(path.count("/") for path in packed)
        side |= {path for path in loose if _describes_rows(path, path.count("/") < depth, peek)}
    side |= _attributes(rows)
    if packed:
        side |= {path for path in others if _ABOUT_DOWNLOAD.fullmatch(_name(path))}
    described = set(filter(_is_card_or_script, others))
    if side.union(described).issuperset(others):  # among a person's texts, a README or a script is one of them
        return side | described
    return side | {path for path in described if is_about(path)} if packed else set()


def address_lists(paths: Sequence[str], peek: Callable[[str], bytes]) -> list[str]:
    """Return the lists of the addresses of a corpus's files, if `paths` have only those and what describes them."""
    if len(paths) > _MAX_PEEKED:
        return []
    rest = [path for path in paths if not (_is_card_or_script(path) or _BOOKKEEPING.fullmatch(_name(path)))]
    if not all(_name(path).endswith((".txt", ".urls", ".list", ".lst")) for path in rest):
        return []
    return rest if all(_is_list(beginning) and _ADDRESS.search(beginning) for beginning in map(peek, rest)) else []


def side_arrays(paths: Sequence[str]) -> set[str]:
    """Return the NumPy files that are not the corpus, such as the labels of rows or the lengths of documents."""
    arrays = {path for path in paths if path.lower().endswith(".npy")}
    if not arrays:
        return set()
    if any(_is_corpus(path, arrays) for path in paths if path not in arrays):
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
