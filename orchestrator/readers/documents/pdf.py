"""Returns the text of a PDF file, without what only its pages have: running heads, numbers and broken words."""

from __future__ import annotations

import ctypes
import math
import os
import re
import statistics
import sys
import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, BinaryIO

from orchestrator.data.errors import DataError
from orchestrator.readers.documents.reader_process import library, read_isolated
from orchestrator.readers.documents.right_to_left import SCRIPTS, Glyph, in_reading_order
from orchestrator.readers.documents.running_heads import without_running_heads

NAME = "a PDF document"
MAX_PAGES = 5000

_END_BYTES = 2**16
_FEW_CHARACTERS = 50
"""A scanned page may have that many, from a stamp or a page number."""
_BROKEN_WORD = re.compile(r"(?<!\w)(\w*+)[\x02\ufffe]\n?(\w*)")
"""PDFium writes one of these characters for a hyphen at the end of a line."""
_LIGATURE = re.compile("[\ufb00-\ufb06]")
_NO_TEXT = re.compile("[\x00\x01\x03-\x08\x0b\x0c\x0e-\x1f\ue000-\uf8ff\ufffd]")
"""What a font gives that does not say which characters it shows."""
_HYPHEN = "\x02"
_SAMPLED_CHARACTERS = 16
_TOP_CHARACTERS = 250
_HEADING_SIZE = 1.15
"""A line whose letters are that many times as large as the usual ones is no running head."""


@dataclass(frozen=True)
class _Page:
    """What is known of a page after it is closed."""

    text: str
    is_scan: bool
    sizes: list[float]
    """The font sizes of some characters all over the page."""
    top_sizes: dict[str, float]
    """The font size of each of its first two lines."""


def pdf_text(file: BinaryIO, path: str, removed: Counter[str]) -> str:
    """Return the text of a file that can seek. `removed` counts what it lacks. Raises DataError."""
    library("pypdfium2", path, NAME)
    return read_isolated(_read, "pypdfium2", file, path, removed, MAX_PAGES)


def _read(file: BinaryIO, path: str, removed: Counter[str], max_pages: int) -> str:
    pdfium = library("pypdfium2", path, NAME)
    file.seek(max(0, file.seek(0, os.SEEK_END) - _END_BYTES))
    if b"%%EOF" not in file.read():  # PDFium may return the first pages without a word
        raise DataError(f"{path} is a PDF document whose end is missing; get the file again, or leave it out.")
    file.seek(0)
    try:
        with closing(pdfium.PdfDocument(file)) as document:
            if len(document) > max_pages:
                raise DataError(f"{path} has {len(document):,} pages, and the limit is {max_pages:,}; divide it.")
            pages = [_page(pdfium, document, number, removed) for number in range(len(document))]
    except pdfium.PdfiumError as error:
        if error.err_code in (pdfium.raw.FPDF_ERR_PASSWORD, pdfium.raw.FPDF_ERR_SECURITY):
            raise DataError(f"{path} is encrypted; save a copy without a password, or leave it out.") from None
        raise DataError(f"{path} is a damaged PDF document; get the file again, or leave it out.") from None
    whole = "".join(page.text for page in pages)
    if all(page.is_scan or not page.text for page in pages) or 5 * len(_NO_TEXT.findall(whole)) > len(whole):
        raise DataError(
            f"{path} has no text that can be read, as is usual for a scan; let a program such as OCRmyPDF recognise "
            "its text, or leave it out."
        )
    removed["pages that are only pictures"] += sum(page.is_scan for page in pages)
    lines = _body_lines([page.text for page in pages], _headings(pages), removed)
    text = _LIGATURE.sub(lambda found: unicodedata.normalize("NFKC", found[0]), _unwrapped(lines))
    return _with_whole_words(text) + "\n"


def _page(pdfium: Any, document: Any, number: int, removed: Counter[str]) -> _Page:
    with closing(document[number]) as page:
        objects = list(_objects(pdfium.raw, page.raw))
        has_picture = any(kind == pdfium.raw.FPDF_PAGEOBJ_IMAGE for kind, _ in objects)
        whole = _page_as_it_is(pdfium, page, has_picture)
        texts = (drawn for kind, drawn in objects if kind == pdfium.raw.FPDF_PAGEOBJ_TEXT)
        invisible = [drawn for drawn in texts if _is_invisible(pdfium.raw, drawn)]
        if not invisible:
            return whole
        for drawn in invisible:
            pdfium.raw.FPDFPageObj_SetIsActive(drawn, False)
        visible = _page_as_it_is(pdfium, page, has_picture)
    # Text recognition lays invisible text over a scan, which may have a visible stamp as well.
    if not visible.text or (has_picture and 2 * len(visible.text) < len(whole.text)):
        return whole
    removed["the invisible text of a page"] += visible.text != whole.text
    return visible


def _objects(raw: Any, page: Any) -> Iterator[tuple[int, Any]]:
    """Yield the type and the handle of all that a page draws, also in forms. pypdfium2's own wrappers are slower."""
    waiting = [raw.FPDFPage_GetObject(page, index) for index in range(raw.FPDFPage_CountObjects(page))]
    while waiting:
        drawn = waiting.pop()
        kind = raw.FPDFPageObj_GetType(drawn)
        if kind == raw.FPDF_PAGEOBJ_FORM:
            waiting += [raw.FPDFFormObj_GetObject(drawn, index) for index in range(raw.FPDFFormObj_CountObjects(drawn))]
        yield kind, drawn


def _is_invisible(raw: Any, text: Any) -> bool:
    """Whether a text is not painted, or painted in a wholly transparent colour."""
    mode = raw.FPDFTextObj_GetTextRenderMode(text)
    if mode != raw.FPDF_TEXTRENDERMODE_FILL:
        return bool(mode == raw.FPDF_TEXTRENDERMODE_INVISIBLE)
    unused = ctypes.c_uint()
    alpha = ctypes.c_uint()
    return bool(raw.FPDFPageObj_GetFillColor(text, unused, unused, unused, alpha)) and alpha.value == 0


def _page_as_it_is(pdfium: Any, page: Any, has_picture: bool) -> _Page:
    with closing(page.get_textpage()) as characters:
        text = characters.get_text_bounded().strip()
        if SCRIPTS.search(text):
            halves = in_reading_order(_glyphs(pdfium, characters)).strip()  # PDFium may count in units of UTF-16
            text = halves.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
        count = characters.count_chars()
        sampled = range(0, count, 1 + count // _SAMPLED_CHARACTERS)
        # The spaces and line ends that PDFium adds have no size.
        letters = (index for index in sampled if pdfium.raw.FPDFText_GetUnicode(characters, index) > ord(" "))
        sizes = [_font_size(pdfium, characters, index) for index in letters]
        top = characters.get_text_range(0, min(count, _TOP_CHARACTERS)) if count else ""
        first_lines = list(re.finditer(r"\S[^\r\n]*", top))[:2]
        top_sizes = {line[0].strip(): _font_size(pdfium, characters, line.start()) for line in first_lines}
    return _Page(text, has_picture and len(text) < _FEW_CHARACTERS, sizes, top_sizes)


def _font_size(pdfium: Any, characters: Any, index: int) -> float:
    matrix = pdfium.raw.FS_MATRIX()
    pdfium.raw.FPDFText_GetMatrix(characters, index, matrix)
    return float(pdfium.raw.FPDFText_GetFontSize(characters, index)) * math.hypot(matrix.c, matrix.d)


def _headings(pages: Sequence[_Page]) -> set[str]:
    """Return the lines at the top of pages that are set larger than the text."""
    usual = statistics.median([size for page in pages for size in page.sizes] or [math.inf])
    return {line for page in pages for line, size in page.top_sizes.items() if size > _HEADING_SIZE * usual}


def _glyphs(pdfium: Any, characters: Any) -> Iterator[Glyph]:
    for index in range(characters.count_chars()):
        left, bottom, right, top = characters.get_charbox(index)
        code = pdfium.raw.FPDFText_GetUnicode(characters, index)
        yield Glyph(chr(min(code, sys.maxunicode)), (left + right) / 2, (bottom + top) / 2)


def _body_lines(texts: Sequence[str], headings: set[str], removed: Counter[str]) -> list[str]:
    """Return the lines of all pages without running heads. A broken word's line is joined with the next."""
    # PDFium joins those itself, also where the next line is the page's number.
    pages = [re.sub("[\x02\ufffe]\n?", f"{_HYPHEN}\n", _NO_TEXT.sub("", text)).splitlines() for text in texts]
    bodies = without_running_heads(pages, headings)
    removed["running heads and page numbers"] += sum(map(len, pages)) - sum(map(len, bodies))
    joined = "\n".join(re.sub(r"(?<=[^\W\d_])-\Z", _HYPHEN, "\n".join(lines)) for lines in bodies if lines)
    return joined.replace(f"{_HYPHEN}\n", _HYPHEN).split("\n")


def _unwrapped(lines: Sequence[str]) -> str:
    """Join the lines, with a space where a long one goes on in lower case."""
    usual = sorted(map(len, lines))[len(lines) * 3 // 4] if lines else 0
    ends = (
        " " if 3 * len(line) > 2 * usual and after[:1].islower() else "\n" for line, after in pairwise([*lines, ""])
    )
    return "".join(line + end for line, end in zip(lines, ends, strict=True)).strip()


def _with_whole_words(text: str) -> str:
    """A hyphen stays before a capital or a digit, and in a word that has it elsewhere, too."""
    hyphenated = set(re.findall(r"(?<!\w)\w++-\w+", text.lower()))

    def whole(found: re.Match[str]) -> str:
        has_hyphen = not found[2][:1].islower() or f"{found[1]}-{found[2]}".lower() in hyphenated
        return found[1] + "-" * has_hyphen + found[2]

    return _BROKEN_WORD.sub(whole, text)
