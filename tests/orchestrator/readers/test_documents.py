"""PDF and Word files give their text, or one sentence that says why not."""

from __future__ import annotations

import gzip
import sys
import zlib
from pathlib import Path
from types import SimpleNamespace

import pytest

from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.stored.shard_writer import write_shards
from orchestrator.readers.documents import document_files, reader_process
from orchestrator.readers.documents import pdf as pdf_reader
from orchestrator.readers.documents import word as word_reader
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


def text_of(tmp_path, content):
    documents, said = read(write(tmp_path / ("a.pdf" if content.startswith(b"%PDF") else "a.docx"), content))
    return documents[0], said


BODIES = [[f"The {boat} leaves at dawn.", f"It is back with the {boat}s."] for boat in "abcdefgh"]


@pytest.mark.parametrize(
    "around",
    [
        lambda page: ([f"Ferries and Tides {page}" if page % 2 else f"{page} The Harbour Book"], []),
        lambda page: ([f"{'ABCDEFGHI'[page]}. Section {page + 10}" if page % 2 else f"{page + 10} CHAPTER"], []),
        lambda page: (["Ferries and Tides" if page % 2 else "The Harbour Book"], [f"- {page} -"]),
        lambda page: ([str(page), "Ferries" if page < 5 else "Tides"], ["The Harbour Press"]),
        lambda page: ([], [str(page)]) if page in (1, 5) else ([f"Ferries {page}"], []),
        lambda page: ([], [("i", "ii", "iii")[page - 1] if page < 4 else str(page - 3)]),
    ],
    ids=["alternating", "sections", "titles", "two lines", "chapters begin", "a preface"],
)
def test_the_heads_of_books_are_removed(tmp_path, around):
    pages = [[*around(page)[0], *body, *around(page)[1]] for page, body in enumerate(BODIES, start=1)]
    assert text_of(tmp_path, pdf(*pages))[0].splitlines() == [line for body in BODIES for line in body]


@pytest.mark.parametrize("has_numbers", [True, False])
@pytest.mark.parametrize("form", ["{}. {}", "{} {}"])
def test_numbered_headings_that_go_along_with_the_pages_stay(tmp_path, form, has_numbers):
    questions = ["What is a tide?", "Why does it turn?", "When is it high?", "Who measures it?"]
    bodies = [[form.format(page, question), *BODIES[page]] for page, question in enumerate(questions, start=1)]
    pages = [[*body, *[str(page)] * has_numbers] for page, body in enumerate(bodies, start=1)]
    assert text_of(tmp_path, pdf(*pages))[0].splitlines() == [line for body in bodies for line in body]


@pytest.mark.parametrize("has_numbers", [True, False])
def test_a_word_that_is_broken_between_pages_is_whole(tmp_path, has_numbers):
    bodies = [["Boats rest.", "They lie in the har-"], ["bour at night.", "All is calm."], ["Gulls cry.", "Day comes."]]
    pages = [[*body, *[str(page)] * has_numbers] for page, body in enumerate(bodies, start=1)]
    assert "They lie in the harbour at night.\n" in text_of(tmp_path, pdf(*pages))[0]


def test_arabic_and_hebrew_are_in_the_order_in_which_they_are_read():
    """Chromium has printed the file, and draws some words backwards."""
    assert read(Path(__file__).with_name("right_to_left.pdf"))[0][0].splitlines() == [
        "ذهب الولد من البيت إلى المدرسة في الصباح ثم عاد مع أخيه لا",
        "في عام 2024 كتب Tessera Mesh عن السلام (الله) بين الناس.",
        "שלום עולם, זה ספר טוב.",
        "The word سلام عليكم means peace.",
    ]


def test_word_shows_the_numbers_of_its_lists(tmp_path):
    def item(text, level=0, use=1):
        return paragraph(text, f'<w:numPr><w:ilvl w:val="{level}"/><w:numId w:val="{use}"/></w:numPr>')

    numbering = (
        '<w:abstractNum w:abstractNumId="0"><w:lvl w:ilvl="0"><w:numFmt w:val="decimal"/><w:lvlText w:val="%1."/>'
        '</w:lvl><w:lvl w:ilvl="1"><w:numFmt w:val="lowerLetter"/><w:lvlText w:val="%1%2)"/></w:lvl></w:abstractNum>'
        '<w:num w:numId="1"><w:abstractNumId w:val="0"/></w:num><w:num w:numId="2"><w:abstractNumId w:val="0"/>'
        '<w:lvlOverride w:ilvl="0"><w:startOverride w:val="1"/></w:lvlOverride></w:num>'
    )
    blocks = item("Dig"), item("Sow"), paragraph("Note."), item("Water"), item("Daily", 1), paragraph("Later:")
    text, _ = text_of(tmp_path, word(*blocks, item("Pick", use=2), item("Eat", use=2), numbering=numbering))
    assert text == "1. Dig\n2. Sow\n\nNote.\n\n3. Water\n  3a) Daily\n\nLater:\n\n1. Pick\n2. Eat\n"


def test_values_stay_under_their_headings_beside_merged_cells(tmp_path):
    def cell(text, properties=""):
        return f"<w:tc><w:tcPr>{properties}</w:tcPr>{paragraph(text)}</w:tc>"

    rows = [
        cell("Day") + cell("Boat") + cell("Price"),
        cell("Monday", '<w:vMerge w:val="restart"/>') + cell("Anna") + cell("7", '<w:vMerge w:val="restart"/>'),
        cell("", "<w:vMerge/>") + cell("Berta") + cell("", "<w:vMerge/>"),
        cell("Sum", '<w:gridSpan w:val="2"/>') + cell("14"),
    ]
    text, _ = text_of(tmp_path, word(f"<w:tbl>{''.join(f'<w:tr>{row}</w:tr>' for row in rows)}</w:tbl>"))
    assert text == "| Day | Boat | Price |\n| Monday | Anna | 7 |\n| Monday | Berta | 7 |\n| Sum | | 14 |\n"


def test_word_gives_what_is_visible_and_names_what_is_lost(tmp_path):
    ruby = f"<w:r><w:ruby><w:rt>{run('みなと')}</w:rt><w:rubyBase>{run('港')}</w:rubyBase></w:ruby></w:r>"
    switches = ("<w:vanish/>", '<w:rStyle w:val="Secret"/>', '<w:rStyle w:val="Secret"/><w:vanish w:val="0"/>')
    runs = (
        f"<w:r><w:rPr>{switch}</w:rPr><w:t>{text}</w:t></w:r>" for switch, text in zip(switches, "甲乙へ", strict=True)
    )
    style = '<w:style w:type="character" w:styleId="Secret"><w:rPr><w:vanish/></w:rPr></w:style>'
    text, said = text_of(tmp_path, word(paragraph(f"{ruby}{''.join(runs)}<w:novel>{run('x')}</w:novel>"), styles=style))
    assert text == "港へ\n"
    assert "hidden text (2," in said and "readings above words (1," in said and "Word's element novel" in said


def test_a_note_is_there_once_however_often_it_is_referred_to(tmp_path):
    references = paragraph('<w:r><w:footnoteReference w:id="2"/></w:r>' * 200)
    text, _ = text_of(
        tmp_path, word(references, footnotes=f'<w:footnote w:id="2">{paragraph("x" * 10**6)}</w:footnote>')
    )
    assert text.count("x") == 10**6 and text.count("^[1]") == 200


def test_all_parts_of_a_word_file_count_whatever_their_names(tmp_path, monkeypatch):
    monkeypatch.setattr(word_reader, "MAX_XML_BYTES", 1000)
    assert "which is the limit" in refusal(write(tmp_path / "a.docx", zipped({"word/document.bin": "<a/>" * 999})))


def nested_forms():
    """Return a small PDF whose eight levels of forms each show the next one ten times."""

    def stream(properties, drawn):
        return f"<< {properties} /Length {len(drawn)} >>\nstream\n{drawn}\nendstream"

    objects = ["<< /Type /Catalog /Pages 2 0 R >>", "<< /Type /Pages /Kids [3 0 R] /Count 1 >>"]
    objects.append("<< /Type /Page /Parent 2 0 R /Resources << /XObject << /X 5 0 R >> >> /Contents 4 0 R >>")
    objects.append(stream("", "/X Do"))
    form = "/Type /XObject /Subtype /Form /BBox [0 0 99 99]"
    objects += [stream(f"{form} /Resources << /XObject << /X {n} 0 R >> >>", "/X Do " * 10) for n in range(6, 14)]
    objects.append(stream(form, "BT (a) Tj ET"))
    body = "".join(f"{number} 0 obj\n{text}\nendobj\n" for number, text in enumerate(objects, start=1))
    return f"%PDF-1.4\n{body}trailer\n<< /Root 1 0 R >>\n%%EOF\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "value", "says"), [("MAX_MEMORY", 2**28, "256 MiB"), ("MAX_SECONDS", 0.05, "0.05 s")]
)
def test_a_document_that_passes_a_limit_ends_only_its_own_reader(tmp_path, monkeypatch, limit, value, says):
    with monkeypatch.context() as patch:
        patch.setattr(reader_process, limit, value)
        assert says in refusal(write(tmp_path / "a.pdf", nested_forms()))
    assert read(write(tmp_path / "b.pdf", PDF))[0] == ["Die Größe der Beete.\n"]


FAILING = """
import errno, os, signal

def killed(*given):
    os.kill(os.getpid(), signal.SIGKILL)

def full(*given):
    raise OSError(errno.ENOSPC, "No space left on device")

def aborts(*given):
    os.abort()
"""


@pytest.fixture
def folder_with_reader(tmp_path, monkeypatch):
    """Yield a function that gives PDF files another reader, and returns a folder with one of them and a text."""

    def prepare(module, name):
        monkeypatch.setattr(pdf_reader, "_read", SimpleNamespace(__module__=module, __name__=name))
        write(tmp_path / "all/a.pdf", PDF)
        return write(tmp_path / "all/b.txt", "Roses").parent

    monkeypatch.syspath_prepend(write(tmp_path / "code/failing_readers.py", FAILING).parent)
    reader_process._CHILD.end()  # the next one gets that path
    yield prepare
    reader_process._CHILD.end()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "name", "says"),
    [
        ("failing_readers", "killed", "by SIGKILL"),
        ("failing_readers", "full", "No space left on device"),
        ("missing_readers", "read", "No module named 'missing_readers'"),
    ],
)
def test_a_failure_of_the_machine_is_not_blamed_on_the_document(folder_with_reader, module, name, says):
    with pytest.raises(DataError, match=f"the process that reads documents has failed .*{says}"):
        read(folder_with_reader(module, name))


@pytest.mark.slow
def test_a_document_that_aborts_its_reader_is_left_out(folder_with_reader):
    documents, said = read(folder_with_reader("failing_readers", "aborts"))
    assert documents == ["Roses"] and "a.pdf (it is damaged, or needs more" in said


def test_one_bad_document_does_not_end_the_others(tmp_path):
    for name, content in {"a.pdf": pdf(None), "b.pdf": PDF, "c.docx": WORD[:-30], "d.pdf": "<html>"}.items():
        write(tmp_path / "all" / name, content)
    documents, said = read(tmp_path / "all")
    assert documents == ["Die Größe der Beete.\n"]
    assert (
        "a.pdf (it has no text that can be read" in said and "c.docx (it is a damaged Word" in said and "d.pdf" in said
    )
    config = DataConfig(str(tmp_path / "all"), cache=str(tmp_path / "cache"))
    assert write_shards(config, str(tmp_path / "shards"), shard_tokens=64).shards.record.documents == 1


def test_a_row_that_skips_columns_keeps_its_values_under_their_headings(tmp_path):
    def row(*texts, skips=""):
        return f"<w:tr><w:trPr>{skips}</w:trPr>{''.join(f'<w:tc>{paragraph(text)}</w:tc>' for text in texts)}</w:tr>"

    late = row("Berta", "7", skips='<w:gridBefore w:val="1"/>')
    short = row("Monday", skips='<w:gridAfter w:val="2"/>')
    text, _ = text_of(tmp_path, word(f"<w:tbl>{row('Day', 'Boat', 'Price')}{late}{short}</w:tbl>"))
    assert text == "| Day | Boat | Price |\n| | Berta | 7 |\n| Monday | | |\n"


def formatted(text, properties):
    return f"<w:r><w:rPr>{properties}</w:rPr><w:t>{text}</w:t></w:r>"


@pytest.mark.parametrize(
    ("between", "shown"),
    [
        ("<w:r><w:cr/></w:r>", "\n"),
        ("<w:r><w:ptab/></w:r>", "\t"),
        ('<w:r><w:br w:type="page"/></w:r>', "\n"),
        ('<w:r><w:br w:type="column"/></w:r>', "\n"),
        (formatted("7", "<w:strike/>"), "~~7~~"),
        (formatted("7", "<w:dstrike/>") + formatted("0", '<w:b/><w:rStyle w:val="Old"/>'), "~~70~~"),
        (formatted("7", '<w:rStyle w:val="Old"/><w:strike w:val="off"/>'), "7"),
        (f'<w:fldSimple w:instr="SEQ Figure">{run("3")}</w:fldSimple>', "3"),
        (f'<w:dir w:val="rtl"><w:bdo w:val="rtl">{run("שלום")}</w:bdo></w:dir>', "שלום"),
        (f"<w:customXml>{run('x')}{formatted('y', '<w:vanish/>')}</w:customXml>", "x"),
    ],
    ids=range(10),
)
def test_breaks_strikes_and_fields_come_as_word_shows_them(tmp_path, between, shown):
    style = '<w:style w:type="character" w:styleId="Old"><w:rPr><w:strike/></w:rPr></w:style>'
    text, _ = text_of(tmp_path, word(paragraph(run("Price") + between + run("9")), styles=style))
    assert text == f"Price{shown}9\n"


def test_a_heading_on_a_new_page_stays_whole_and_what_is_beside_the_text_is_named(tmp_path):
    heading = paragraph('<w:r><w:br w:type="page"/></w:r>' + run("Beans"), '<w:pStyle w:val="Heading1"/>')
    chart = paragraph('<w:r><w:drawing><c:chart xmlns:c="urn:chart"/></w:drawing></w:r>')
    comment = f'<w:comment w:id="1">{paragraph("Really?")}</w:comment>'
    text, said = text_of(tmp_path, word(heading, chart, comments=comment, hdr=paragraph("Draft")))
    assert text == "# Beans\n"
    assert "charts and diagrams (1," in said and "comments (1," in said and "headers and footers (1," in said


@pytest.mark.parametrize(
    ("footer", "count"),
    [
        ("Report 2024 | Page {} of 5 | Draft", 5),
        ("Harbour Press - {} - Confidential", 5),
        ("Harbour Press {} Confidential", 5),
        ("Page {} of 2", 2),
    ],
)
def test_a_footer_is_removed_wherever_its_number_is(tmp_path, footer, count):
    pages = [[*body, footer.format(page)] for page, body in enumerate(BODIES[:count], start=1)]
    text, said = text_of(tmp_path, pdf(*pages))
    assert text.splitlines() == [line for body in BODIES[:count] for line in body]
    assert f"running heads and page numbers ({count}," in said


def drawn_with(operator, text, reset):
    """Return a line for `pdf` that is drawn in another state."""
    return f") Tj {operator} ({text}) Tj {reset} ("


@pytest.mark.parametrize(
    ("heading", "first", "has_numbers", "size"),
    [
        ("Results for {}", 2020, False, 11),
        ("{} in figures", 2020, False, 11),
        ("Room {}", 101, False, 11),
        ("Question {}", 1, False, 11),
        ("Voyage {}", 1, True, 11),
        ("Voyage {}", 1, False, 16),
    ],
)
def test_headings_that_count_something_else_than_pages_stay(tmp_path, heading, first, has_numbers, size):
    bodies = [[heading.format(first + page), *body] for page, body in enumerate(BODIES[:4])]
    pages = [
        [drawn_with(f"/F {size} Tf", title, "/F 11 Tf"), *body, *[str(page)] * has_numbers]
        for page, (title, *body) in enumerate(bodies, start=1)
    ]
    assert text_of(tmp_path, pdf(*pages))[0].splitlines() == [line for body in bodies for line in body]


def test_a_journals_heads_are_removed_although_their_numbers_are_like_years(tmp_path):
    heads = [f"Ferries and Tides {page}" if page % 2 else f"{page} Lind and Berg" for page in range(2020, 2028)]
    pages = [[head, *body] for head, body in zip(heads, BODIES, strict=True)]
    assert text_of(tmp_path, pdf(*pages))[0].splitlines() == [line for body in BODIES for line in body]


def test_invisible_text_is_left_out_unless_it_is_what_was_recognised_in_a_scan(tmp_path):
    def invisible(text):
        return drawn_with("3 Tr", text, "0 Tr")

    picture = ") Tj ET q 500 0 0 700 50 50 cm BI /W 1 /H 1 /CS /G /BPC 8 ID x EI Q BT 50 20 Td ("
    recognised = "The ferry leaves at dawn, and it is back before the night falls."
    pages = ["Seen.", invisible("Secret."), "More."], [invisible("Alone.")], [invisible(recognised), picture, "Copy"]
    text, said = text_of(tmp_path, pdf(*pages))
    assert text.splitlines() == ["Seen.", "More.", "Alone.", recognised, "Copy"]
    assert "the invisible text of a page (1," in said


def test_a_document_with_too_much_text_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(reader_process, "MAX_TEXT", 2**20)
    assert len(text_of(tmp_path, word(paragraph("x" * (2**20 - 1))))[0]) == 2**20
    says = refusal(write(tmp_path / "b.docx", word(paragraph("x" * 2**20))))
    assert says == "has more than 1 million characters, which is the limit; divide it."


def inflating_page():
    """Return a PDF of about 500 kB whose one page has 300 MiB of instructions."""
    packer = zlib.compressobj()
    instructions = b"BT (a) Tj ET    " * 2**16
    first = packer.compress(instructions) + packer.flush(zlib.Z_FULL_FLUSH)
    further = packer.compress(instructions) + packer.flush(zlib.Z_FULL_FLUSH)  # it refers to nothing before it
    packed = first + further * 299
    objects = [
        b"<< /Type /Catalog /Pages 2 0 R >>",
        b"<< /Type /Pages /Kids [3 0 R] /Count 1 >>",
        b"<< /Type /Page /Parent 2 0 R /Contents 4 0 R >>",
        b"<< /Filter /FlateDecode /Length %d >>\nstream\n%b\nendstream" % (len(packed), packed),
    ]
    body = b"".join(b"%d 0 obj\n%b\nendobj\n" % numbered for numbered in enumerate(objects, start=1))
    return b"%PDF-1.4\n" + body + b"trailer\n<< /Root 1 0 R >>\n%%EOF\n"


@pytest.mark.slow
def test_a_page_that_inflates_beyond_the_memory_is_left_out(tmp_path, monkeypatch):
    monkeypatch.setattr(reader_process, "MAX_MEMORY", 2**28)
    assert write(tmp_path / "a.pdf", inflating_page()).stat().st_size < 2**20
    write(tmp_path / "b.pdf", PDF)
    reader_process._CHILD.end()  # the next one gets that limit
    try:
        documents, said = read(tmp_path)
    finally:
        reader_process._CHILD.end()
    assert documents == ["Die Größe der Beete.\n"] and "a.pdf (it is damaged, or needs more than the 256 MiB" in said
