"""Mailboxes and dumps give one document for each record, and a document that cannot be read ends no other."""

from __future__ import annotations

import bz2
import gzip
import io
import mailbox
from email.message import EmailMessage

import pytest

from orchestrator.data.errors import BadDocumentError
from orchestrator.data.formats.formats import read_file
from tests.orchestrator.data.corpus.exports import pdf
from tests.orchestrator.data.corpus.reading import read, refusal, write, zipped


def test_a_mailbox_gives_the_subject_and_text_of_each_message(tmp_path):
    first = EmailMessage()
    first["Subject"] = "Grüße"
    first.set_content("The ferry is grün.\n\nFrom here it takes an hour.", charset="latin-1", cte="quoted-printable")
    first.add_attachment(b"\0\1", maintype="application", subtype="octet-stream", filename="a.bin")
    second = EmailMessage()
    second.set_content("<style>p {}</style><p>At nine.</p><p>Tea &amp; cake</p>", subtype="html", cte="base64")
    box = mailbox.mbox(tmp_path / "Inbox")
    box.add(first)
    box.add(second)
    box.close()
    texts, said = read(tmp_path / "Inbox")
    assert texts == ["Grüße\n\nThe ferry is grün.\n\nFrom here it takes an hour.", "At nine.\nTea & cake"]
    assert "attachments (1," in said
    assert read(tmp_path / "Inbox", format="text")[0] == [(tmp_path / "Inbox").read_text()]


def test_wikiextractors_files_give_each_article(tmp_path):
    content = (
        '<doc id="1" url="u" title="Tide">\nTide\n\nEbb &amp; flow\n</doc>\n<doc id="2" url="u" title="F">\nF\n</doc>\n'
    )
    assert read(write(tmp_path / "AA/wiki_00.bz2", bz2.compress(content.encode())))[0] == ["Tide\n\nEbb & flow", "F"]


def table(name, *rows):
    body = "".join(f'  <row Id="{number}" {row} />\r\n' for number, row in enumerate(rows))
    return f'\ufeff<?xml version="1.0" encoding="utf-8"?>\r\n<{name}>\r\n{body}</{name}>'


def test_stack_exchanges_dump_gives_each_post_and_comment(tmp_path):
    question = 'Title="Why?" Body="&lt;p&gt;See:&lt;/p&gt;&#xA;&lt;pre&gt;if a &amp;lt; b:&#xA;  c()&lt;/pre&gt;"'
    posts = table("posts", question, 'Body="&lt;p&gt;Because.&lt;/p&gt;"')
    write(tmp_path / "Posts.xml", posts)
    write(tmp_path / "Comments.xml", table("comments", 'Text="Thanks"'))
    write(tmp_path / "Votes.xml", table("votes", 'PostId="1"'))
    texts, said = read(tmp_path)
    assert texts == ["Thanks", "Why?\n\nSee:\nif a < b:\n  c()", "Because."] and "Left out: Votes.xml" in said
    assert "line 4 is no whole row" in refusal(write(tmp_path / "Posts.xml", posts[:-20]))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.patch", f"From {'a' * 40} Mon Sep 17 00:00:00 2001\nFrom: Ann\nSubject: Mend\n\n+a\n"),
        ("a.txt", "From Ann, with love\nNote: come soon\n"),
        ("a.xml", '<doc id="1">\nRoses\n</doc>\n'),
        ("Posts.xml", '<?xml version="1.0"?>\n<posts>\n<post>Roses</post>\n</posts>\n'),
    ],
)
def test_a_text_that_only_resembles_a_container_stays_as_it_is(tmp_path, name, text):
    assert read(write(tmp_path / name, text))[0] == [text]


PACKED = gzip.compress(pdf(["Lost."]), mtime=0)
BAD_DOCUMENTS = {
    "rich.docx": b"{\\rtf1 Lost.}",
    "archive.pdf": zipped({"x": "y"}),
    "cut.pdf.gz": PACKED[:-20],
    "damaged.pdf.gz": PACKED[:-8] + bytes(8),
    "plain.pdf.gz": b"Not found",
    "old.doc": b"\xd0\xcf\x11\xe0" + bytes(600),
    "older.doc": b"\xffWPC" + bytes(range(32)) * 9,
    "other.odt": zipped({"x": "y"}),
}


@pytest.mark.parametrize("name", BAD_DOCUMENTS)
def test_a_bad_document_is_named_and_ends_no_other(tmp_path, name):
    assert refusal(write(tmp_path / name, BAD_DOCUMENTS[name]))
    write(tmp_path / "text.doc", "Roses")
    texts, said = read(tmp_path)
    assert texts == ["Roses"] and f"Left out: {name} (it " in said


def test_a_failure_of_the_network_is_not_blamed_on_a_compressed_document():
    class Failing(io.BytesIO):
        def read(self, size=-1):
            if content := super().read(size):
                return content
            raise ConnectionResetError

    with pytest.raises(ConnectionResetError):
        list(read_file(Failing(gzip.compress(bytes(2**17), 0)[:-99]), "text", "a.pdf.gz"))
    with pytest.raises(BadDocumentError):
        list(read_file(io.BytesIO(gzip.compress(bytes(2**17), 0)[:-99]), "text", "a.pdf.gz"))


def test_a_pdf_may_have_bytes_before_its_mark(tmp_path):
    assert read(write(tmp_path / "a.pdf", b"\r\n" + pdf(["Good text."])))[0] == ["Good text.\n"]
