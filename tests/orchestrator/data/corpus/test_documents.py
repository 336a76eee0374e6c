"""PDF and Word files give their text, or one sentence that says why not."""

from __future__ import annotations

import gzip
import sys

import pytest

from orchestrator.data.corpus import document_files
from orchestrator.data.documents import pdf as pdf_reader
from orchestrator.data.documents import word as word_reader
from tests.orchestrator.data.corpus.exports import paragraph, pdf, run, word
from tests.orchestrator.data.corpus.reading import read, refusal, write, zipped

PDF = pdf(["Die Größe der Beete."])
WORD = word(paragraph("Die Größe der Beete."))
PASSWORD = f"/ID [<00> <00>] /Encrypt << /Filter /Standard /V 1 /R 2 /P -4 /O <{'ab' * 32}> /U <{'cd' * 32}> >>"


@pytest.mark.parametrize(
    ("name", "content"),
    [("a.pdf", PDF), ("a.txt", PDF), ("A.PDF.gz", gzip.compress(PDF)), ("a.docx", WORD)],
    ids=range(4),
)
def test_a_document_gives_what_a_text_file_would(tmp_path, name, content):
    assert read(write(tmp_path / name, content))[0] == ["Die Größe der Beete.\n"]


def test_a_pdf_loses_what_only_its_pages_have(tmp_path):
    bodies = [
        ["Beans are sown in May, when the last frost is over and the", "soil is warm.", "Peas come earlier."],
        ["The well-known rule is to water them in the early morn-", "ing. This is another well-", "known rule."],
        ["Kale is sown in June."],
    ]
    pages = [["The garden book", *body, f"Page {number} of 4"] for number, body in enumerate(bodies, start=1)]
    documents, said = read(write(tmp_path / "a.pdf", pdf(*pages, None)))
    assert documents == [
        "Beans are sown in May, when the last frost is over and the soil is warm.\nPeas come earlier.\n"
        "The well-known rule is to water them in the early morning. This is another well-known rule.\n"
        "Kale is sown in June.\n"
    ]
    assert "pages that are only pictures (1," in said and "running heads and page numbers (6," in said


def test_lines_that_differ_in_another_number_than_the_pages_are_no_running_heads(tmp_path):
    pages = [[f"Rent: {rent}", "is paid", f"in week {week}."] for rent, week in ((30, 1), (45, 2), (12, 3))]
    assert read(write(tmp_path / "a.pdf", pdf(*pages)))[0][0].split() == " ".join(map(" ".join, pages)).split()


def test_a_word_file_keeps_its_structure_and_its_accepted_changes(tmp_path):
    item = '<w:numPr><w:ilvl w:val="0"/><w:numId w:val="1"/></w:numPr>'
    changed = f"{run('Sow in ')}<w:del><w:r><w:delText>March</w:delText></w:r></w:del><w:ins>{run('May')}</w:ins>"
    rows = ("".join(f"<w:tc>{paragraph(cell)}</w:tc>" for cell in row) for row in (("Bed", "Crop"), ("2", "A &amp; B")))
    document = word(
        paragraph("Beans", '<w:pStyle w:val="Heading1"/>'),
        paragraph(changed + '<w:r><w:footnoteReference w:id="2"/></w:r>'),
        paragraph("Dig", item),
        paragraph("Water", item),
        f"<w:tbl>{''.join(f'<w:tr>{row}</w:tr>' for row in rows)}</w:tbl>",
        f"<w:sdt><w:sdtContent>{paragraph('Done')}</w:sdtContent></w:sdt>",
        footnotes=f'<w:footnote w:id="2">{paragraph("After the frost.")}</w:footnote>',
        numbering='<w:abstractNum w:abstractNumId="0"><w:lvl w:ilvl="0"><w:numFmt w:val="decimal"/></w:lvl>'
        '</w:abstractNum><w:num w:numId="1"><w:abstractNumId w:val="0"/></w:num>',
    )
    assert read(write(tmp_path / "a.docx", document))[0] == [
        "# Beans\n\nSow in May^[1]\n\n1. Dig\n2. Water\n\n| Bed | Crop |\n| 2 | A & B |\n\n"
        "Done\n\n1. After the frost.\n"
    ]


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("a.pdf", pdf(None, None), "has no text that can be read, as is usual for a scan"),
        ("a.pdf", pdf(["Secret"], trailer=PASSWORD), "is encrypted; save a copy without a password"),
        ("a.pdf", PDF[:-200], "is a PDF document whose end is missing"),
        ("a.pdf", b"%PDF-1.7\nnothing\n%%EOF", "is a damaged PDF document"),
        ("a.pdf", b"<html>Sign in</html>", "cannot be read as a PDF document"),
        ("a.docx", b"\xd0\xcf\x11\xe0" + bytes(600), "is encrypted, or in Word's old format"),
        ("a.docx", WORD[:-30], "is a damaged Word document"),
        ("a.docx", zipped({"word/document.xml": "<w:document"}), "is a damaged Word document"),
        ("a.docx", zipped({"poem.txt": "roses"}), "is a damaged Word document"),
    ],
    ids=range(9),
)
def test_a_document_that_cannot_be_read_gets_one_sentence(tmp_path, name, content, says):
    assert refusal(write(tmp_path / name, content)).startswith(says)


def test_documents_have_limits(tmp_path, monkeypatch):
    monkeypatch.setattr(pdf_reader, "MAX_PAGES", 1)
    assert refusal(write(tmp_path / "a.pdf", pdf(["a"], ["b"]))) == "has 2 pages, and the limit is 1; divide it."
    monkeypatch.setattr(word_reader, "MAX_XML_BYTES", 100)
    assert "of text and formatting, which is the limit" in refusal(write(tmp_path / "a.docx", WORD))
    monkeypatch.setattr(document_files, "MAX_BYTES", 100)
    assert "which is the limit of a document" in refusal(tmp_path / "a.pdf")


def test_without_the_extra_one_sentence_says_what_to_install(tmp_path, monkeypatch):
    for package in ("pypdfium2", "mammoth"):
        monkeypatch.setitem(sys.modules, package, None)
    for name, content in (("a.pdf", PDF), ("a.docx", WORD)):
        assert refusal(write(tmp_path / name, content)).endswith(
            "the extra `documents`: pip install pypdfium2 mammoth."
        )
