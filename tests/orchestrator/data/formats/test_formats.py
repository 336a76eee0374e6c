"""File formats: what can be read is read, and all else is named in one sentence."""

from __future__ import annotations

import bz2
import csv
import gzip
import inspect
import io
import json
import lzma
import pkgutil
import random
import subprocess
import sys
import tarfile
import zipfile
from compression import zstd
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.errors import DataError
from orchestrator.data.formats import formats
from orchestrator.data.formats.decompression import DECOMPRESSORS
from orchestrator.data.formats.formats import ARCHIVE, FORMATS, Format
from sharding.extensions import Hook

ROWS = b'{"text": "one"}\n{"text": "two"}\n'
ZSTANDARD = bytes.fromhex("28b52ffd04580900746f77c3bc72666c650a")
"""Begins like a Zstandard file."""


def documents(path: Path, field: str = "text") -> list[bytes]:
    return list(open_corpus(DataConfig(source=str(path), field=field)))


def refusal(path: Path, content: bytes) -> str:
    """Return the only sentence with which a file is refused."""
    path.write_bytes(content)
    with pytest.raises(DataError) as caught:
        documents(path)
    assert str(caught.value).startswith(str(path))
    assert "\n" not in str(caught.value)
    return str(caught.value).removeprefix(f"{path} ")


def tar(mode: str) -> bytes:
    """Return a tar archive with one text file."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode=mode) as archive:  # type: ignore[call-overload]
        entry = tarfile.TarInfo("poem.txt")
        entry.size = 5
        archive.addfile(entry, io.BytesIO(b"roses"))
    return out.getvalue()


def zipped() -> bytes:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        archive.writestr("poem.txt", "roses")
    return out.getvalue()


@pytest.mark.parametrize("pack", [gzip.compress, bz2.compress, lzma.compress])
@pytest.mark.parametrize("name", ["rows.jsonl{}", "ROWS.JSONL{}", "rows.json{}?signature=a.b"])
def test_compressed_rows_are_read_whatever_the_case_of_the_name_and_its_query(
    tmp_path: Path, pack: Any, name: str
) -> None:
    ending = {gzip.compress: ".gz", bz2.compress: ".bz2", lzma.compress: ".xz"}[pack]
    for each in (name.format(ending), name.format(ending.upper())):
        (tmp_path / each).write_bytes(pack(ROWS))
        assert documents(tmp_path / each) == [b"one", b"two"]


@pytest.mark.parametrize("pack", [gzip.compress, bz2.compress, lzma.compress])
@pytest.mark.parametrize("name", ["rows.json", "rows.csv", "rows.txt", "rows"])
def test_a_compression_that_the_name_does_not_say_is_asked_for(tmp_path: Path, pack: Any, name: str) -> None:
    assert "end its name with .gz" in refusal(tmp_path / name, pack(ROWS))
    assert "do so only once" in refusal(tmp_path / f"{name}.gz.xz", lzma.compress(pack(ROWS)))


def test_the_query_of_a_signed_address_does_not_hide_a_table(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv?signature=ab"
    path.write_text("text\none\n")
    assert documents(path) == [b"one"]


@pytest.mark.parametrize(
    "text",
    [
        json.dumps([{"text": "one"}, {"text": ""}, {"text": "two"}]),
        json.dumps([{"text": "one"}, {"text": "two"}], indent=4),
        "\n\n" + json.dumps([{"text": "one"}, {"text": "two"}], indent=0),
        ROWS.decode("utf-8"),
        "\ufeff" + ROWS.decode("utf-8").replace("\n", "\r\n"),
    ],
    ids=["array", "indented array", "array after blank lines", "lines", "lines from Windows"],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("name", ["rows.json", "rows.jsonl"])
def test_json_is_read_in_each_usual_form(tmp_path: Path, text: str, encoding: str, name: str) -> None:
    (tmp_path / name).write_bytes(text.encode(encoding))
    assert documents(tmp_path / name) == [b"one", b"two"]


def test_a_json_file_may_be_one_document(tmp_path: Path) -> None:
    (tmp_path / "page.json").write_text(json.dumps({"id": 3, "text": "one\npage"}, indent=2))
    assert documents(tmp_path / "page.json") == [b"one\npage"]
    (tmp_path / "page.json").write_text('{ "text": "page",\n  "id": 3 }\n')
    assert documents(tmp_path / "page.json") == [b"page"]


@pytest.mark.parametrize("name", ["part-00000", "rows.txt", "rows.gz"])
def test_rows_of_json_are_recognised_without_their_ending(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_bytes(gzip.compress(ROWS) if name.endswith(".gz") else ROWS)
    assert documents(tmp_path / name) == [b"one", b"two"]
    for encoding in ("utf-8-sig", "utf-16"):
        (tmp_path / "marked").write_bytes(ROWS.decode().encode(encoding))
        assert documents(tmp_path / "marked") == [b"one", b"two"]
    for other in (b"{text}\n", b'{"text": "one"', b'{"a": 5} is an object\n', b"[1] A footnote\n"):
        (tmp_path / "other").write_bytes(other)
        assert documents(tmp_path / "other") == [other]


@pytest.mark.parametrize(("ending", "delimiter"), [("csv", ","), ("TSV", "\t")])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_tables_are_read_by_their_column(tmp_path: Path, ending: str, delimiter: str, encoding: str) -> None:
    long = "lang, " * 50_000
    path = tmp_path / f"rows.{ending}"
    with path.open("w", encoding=encoding, newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows([["id", "text"], [1, 'one\n"two"'], [2, ""], [3, long]])
    assert documents(path) == [b'one\n"two"', long.encode()]
    with pytest.raises(DataError, match=r"has no text in the field 'body' \(it has: id, text\); set data\.field"):
        documents(path, "body")
    with path.open("a", encoding=encoding.removesuffix("-sig"), newline="") as file:
        file.write("4\n")
    if encoding != "utf-16":
        with pytest.raises(DataError, match=r"line 6 has 1 cell, but the header has 2"):
            documents(path)


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b'[{"text": "one"}, {"body": "x"}]', ", element 2 has no text in the field 'text' (it has: body)"),
        (b"[1]", ", element 1 is a number, not an object with the field 'text'"),
        (b'{\n"tags": [{"name": "one"}]\n}', "has no text in the field 'text' (it has: tags); set data.field"),
        (b'\n[\n{"text": "one"},\n{"text": }\n]', ", line 4 is not valid JSON"),
        (b'[{"text": "one"}', ", line 1 is not valid JSON"),
    ],
)
def test_a_wrong_element_of_an_array_is_named(tmp_path: Path, content: bytes, says: str) -> None:
    (tmp_path / "rows.json").write_bytes(content)
    with pytest.raises(DataError) as caught:
        documents(tmp_path / "rows.json")
    assert says in str(caught.value)


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("a.tar", tar("w"), "is a tar archive: unpack it and name its folder in data.source, or leave it out."),
        ("a.tar.gz", tar("w:gz"), "is a tar archive: unpack it"),
        ("A.TGZ", tar("w:gz"), "is a tar archive: unpack it"),
        ("a.gz", tar("w:gz"), "is a tar archive: unpack it"),
        ("a.txt.xz", tar("w:xz"), "is a tar archive: unpack it"),
        ("a.zip", zipped(), "is a zip archive: unpack it"),
        ("a.txt", zipped(), "is a zip archive: unpack it"),
        ("a.odt", zipped(), "is an office document: save its text as a text file, or leave it out."),
        ("a.lz4", b"\x04\x22\x4d\x18rest", "is compressed with lz4: decompress it"),
        ("a.txt", b"\x04\x22\x4d\x18rest", "is not text, nor a known format"),
        ("a.parquet", b"plain text", "cannot be read as Parquet, which its name says; check its name"),
        ("a.txt.bz2", gzip.compress(b"x")[4:], "cannot be read (OSError: Invalid data stream); check its name"),
    ],
    ids=lambda value: value if isinstance(value, str) else "bytes",  # an archive contains the time
)
def test_what_cannot_be_read_is_named_with_what_to_do(tmp_path: Path, name: str, content: bytes, says: str) -> None:
    assert refusal(tmp_path / name, content).startswith(says)


def test_a_file_that_its_name_rules_out_is_refused_before_any_other_is_read(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("fine")
    (tmp_path / "b.tar.zip").write_text("")
    with pytest.raises(DataError, match=r"b\.tar\.zip is a zip archive"):
        open_corpus(DataConfig(source=str(tmp_path / "*")))


@pytest.mark.parametrize("name", ["data", "data.txt", "data.dat", "data.txt.gz"])
def test_binary_files_are_not_text(tmp_path: Path, name: str) -> None:
    pack = gzip.compress if name.endswith(".gz") else bytes
    noise = random.Random(1).randbytes(5000)
    for content in (noise, b"\x7fELF\2\1\1" + bytes(50), Path(sys.executable).read_bytes()[:100_000]):
        assert refusal(tmp_path / name, pack(content)).startswith("is not text, nor a known format; leave it out")


def test_a_missing_package_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for package in ("pyarrow", "pyarrow.parquet"):
        monkeypatch.setitem(sys.modules, package, None)
    assert refusal(tmp_path / "a.parquet", b"PAR1...").endswith("needs the package `pyarrow`: pip install pyarrow.")


class Table:
    """The used part of `pyarrow.parquet.ParquetFile`, over lines of JSON after the mark of a Parquet file."""

    def __init__(self, file: io.BytesIO) -> None:
        assert file.read(4) == b"PAR1"
        self._rows = [json.loads(line) for line in file]
        self.schema_arrow = SimpleNamespace(names=list(self._rows[0]))

    def iter_batches(self, size: int, columns: list[str]) -> list[Any]:
        """Return batches of one row."""
        rows = [{name: row[name] for name in columns} for row in self._rows]
        return [SimpleNamespace(to_pylist=lambda row=row: [row]) for row in rows]


def parquet(rows: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch) -> bytes:
    """Return a Parquet file: a real one if the package is installed, else one for a stand-in."""
    if find_spec("pyarrow") is None:
        monkeypatch.setitem(sys.modules, "pyarrow.parquet", SimpleNamespace(ParquetFile=Table))
        monkeypatch.setitem(sys.modules, "pyarrow", SimpleNamespace())
        return b"PAR1" + "".join(json.dumps(row) + "\n" for row in rows).encode()
    import pyarrow
    import pyarrow.parquet

    out = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), out)
    return out.getvalue()


def test_parquet_is_read_by_its_field(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    content = parquet([{"id": 1, "text": "one"}, {"id": 2, "text": ""}, {"id": 3, "text": "two"}], monkeypatch)
    for name, packed in (("rows.parquet", content), ("ROWS.PARQUET.gz", gzip.compress(content)), ("rows", content)):
        (tmp_path / name).write_bytes(packed)
        assert documents(tmp_path / name) == [b"one", b"two"]
    with pytest.raises(DataError, match=r"rows\.parquet has no text in the field 'body' \(it has: id, text\)"):
        documents(tmp_path / "rows.parquet", "body")
    with pytest.raises(DataError, match=r"rows\.parquet, row 1 has no text in the field 'id'"):
        documents(tmp_path / "rows.parquet", "id")


def test_zstandard_is_read_to_the_last_frame(tmp_path: Path) -> None:
    frames = [ROWS[:16], ROWS[16:]]
    content = b"".join(zstd.compress(frame) for frame in frames)
    for each in ("rows.jsonl.zst", "ROWS.JSONL.ZSTD"):
        (tmp_path / each).write_bytes(content)
        assert documents(tmp_path / each) == [b"one", b"two"]


def test_empty_files_of_any_format_have_no_documents(tmp_path: Path) -> None:
    readable = [format.endings[0] for format in FORMATS if not format.advice and format is not ARCHIVE]
    for ending in (".txt", *readable, *DECOMPRESSORS):
        (tmp_path / f"a{ending}").write_bytes(b"")
    (tmp_path / "b.txt").write_text("text")
    assert documents(tmp_path / "*") == [b"text"]


def test_every_format_says_how_it_is_read_or_what_to_do() -> None:
    endings = [ending for format in FORMATS for ending in format.endings]
    assert len(endings) == len(set(endings))
    for format in FORMATS:
        assert sum(map(bool, (format.reader, format.advice))) == 1, format.name


def test_every_reader_of_the_table_exists_and_takes_the_same_arguments() -> None:
    readers = [format.reader for format in vars(formats).values() if isinstance(format, Format) and format.reader]
    assert len(readers) > 10
    for reader in readers:
        read = reader.require("a format") if isinstance(reader, Hook) else pkgutil.resolve_name(reader)
        parameters = list(inspect.signature(read).parameters)
        assert parameters[:4] == ["stream", "field", "path", "reading"], reader


@pytest.mark.slow
def test_plain_text_loads_no_other_reader(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("Roses are red.\r\n")
    program = (
        "import sys; from orchestrator.data.config import DataConfig; import orchestrator.data.samples.source; "
        "from orchestrator.data.corpus.corpus import open_corpus; "
        "assert list(open_corpus(DataConfig(sys.argv[1]))); print(*sys.modules)"
    )
    loaded = subprocess.check_output([sys.executable, "-c", program, str(tmp_path)], text=True).split()
    named = [format.reader for format in vars(formats).values() if isinstance(format, Format)]
    readers = {reader.partition(":")[0] for reader in named if isinstance(reader, str)}
    assert readers & set(loaded) == {formats.TEXT.reader.partition(":")[0]}
    assert not [name for name in loaded if name.startswith("orchestrator.readers.")]


def test_gzip_that_compresses_nothing_does_not_pass_for_text(tmp_path: Path) -> None:
    packed = gzip.compress("Grüße aus Köln\n".encode() * 1000, 0)
    assert "end its name with .gz" in refusal(tmp_path / "poem.txt", packed)
