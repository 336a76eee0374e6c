"""Text of any origin becomes UTF-8 with one kind of line end, and is never split inside a character."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import content_hash, open_corpus
from orchestrator.data.errors import DataError
from orchestrator.data.formats.encodings import as_utf8
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.streams import BLOCK_BYTES
from orchestrator.data.formats.text import MAX_DOCUMENT_BYTES, read_text, text_documents

TEXT = "Ünïcode, 語 and 🙂.\nA second line.\n"
CHARACTERS = st.text(st.characters(exclude_categories=["Cs", "Cc"]) | st.just("\n"))


@settings(deadline=None)
@given(CHARACTERS, st.integers(4, 40))
def test_a_long_line_is_split_between_characters(text: str, limit: int) -> None:
    pieces = list(text_documents(io.BytesIO(text.encode()), limit))
    assert "".join(piece.decode() for piece in pieces) == text
    assert all(0 < len(piece) <= limit for piece in pieces)


def test_a_line_longer_than_a_document_is_split_between_characters(tmp_path: Path) -> None:
    (tmp_path / "line.txt").write_text("語" * (MAX_DOCUMENT_BYTES // 2), encoding="utf-8")
    pieces = list(open_corpus(DataConfig(source=str(tmp_path / "line.txt"))))
    assert len(pieces) == 2
    assert [piece.decode().strip("語") for piece in pieces] == ["", ""]


@settings(deadline=None)
@given(CHARACTERS, st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]), st.sampled_from(["\n", "\r\n", "\r"]))
def test_encoding_and_line_ends_do_not_change_the_documents(text: str, encoding: str, newline: str) -> None:
    text = text.removeprefix("\ufeff")
    file = io.BytesIO(text.replace("\n", newline).encode(encoding))
    assert b"".join(read_text(as_utf8(file), "text", "x", Reading())).decode() == text


@pytest.mark.parametrize("before", range(BLOCK_BYTES - 3, BLOCK_BYTES + 1))
def test_a_line_end_across_two_blocks_is_one(before: int) -> None:
    file = io.BytesIO(b"x" * before + b"\r\n\r\n\n\ry")
    assert b"".join(read_text(as_utf8(file), "text", "x", Reading())) == b"x" * before + b"\n\n\n\ny"


@pytest.mark.parametrize("stray", [b"\xff", b"\xe4 \xf6 \xfc", b"\0", b"\x1b[31mred\x1b[0m", b"N\x08NA\x08A"])
def test_a_few_stray_bytes_do_not_make_text_unreadable(tmp_path: Path, stray: bytes) -> None:
    content = TEXT.encode() * 10 + stray + b"\n"
    (tmp_path / "log.txt").write_bytes(content)
    assert list(open_corpus(DataConfig(source=str(tmp_path / "log.txt")))) == [content]


@pytest.mark.parametrize("valid", [6, 10])
def test_text_is_utf8_if_more_of_its_special_characters_are_valid(tmp_path: Path, valid: int) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(b"plain " * 100 + "é \ufffd ".encode() * (valid // 2) + b"\xe9 " * 8)
    corpus = open_corpus(DataConfig(source=str(path)))
    if valid > 8:
        assert list(corpus) == [path.read_bytes()]
    else:
        with pytest.raises(DataError, match="not UTF-8"):
            list(corpus)


def test_a_corpus_from_windows_is_the_same_corpus(tmp_path: Path) -> None:
    (tmp_path / "unix.txt").write_text(TEXT, encoding="utf-8", newline="\n")
    (tmp_path / "windows.txt").write_text(TEXT, encoding="utf-16", newline="\r\n")
    unix, windows = (open_corpus(DataConfig(source=str(tmp_path / f"{name}.txt"))) for name in ("unix", "windows"))
    assert content_hash(unix) == content_hash(windows)
