"""Writes small corpora in the layouts in which the large ones are published, and serves them as the Hub does."""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import io
import json
import re
import threading
from compression import zstd
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

import pyarrow
import pyarrow.parquet
from warcio.warcwriter import WARCWriter

TRAINED = [f"Page {number} is about the tides, grün und 語.\nThe ferry leaves at {number}." for number in range(12)]
HELD = ["This text is only for validation."]
FIRST = TRAINED[:5]
REST = TRAINED[5:]


def lines(texts, **more) -> bytes:
    return "".join(json.dumps({"text": text, **more}) + "\n" for text in texts).encode()


def zst(texts, **more) -> bytes:
    return zstd.compress(lines(texts, **more))


def gz(texts, **more) -> bytes:
    return gzip.compress(lines(texts, **more))


def parquet(texts, column="text", **more) -> bytes:
    file = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist([{column: text, **more} for text in texts]), file)
    return file.getvalue()


def wet(texts, kind="conversion", content_type="text/plain", packed=True) -> bytes:
    file = io.BytesIO()
    writer = WARCWriter(file, gzip=packed)
    writer.write_record(writer.create_warcinfo_record("a.warc.wet.gz", {"isPartOf": "a crawl"}))
    for text in map(str.encode, texts):
        record = writer.create_warc_record(
            "urn:page", kind, io.BytesIO(text), len(text), warc_content_type=content_type
        )
        writer.write_record(record)
    return file.getvalue()


CARD = b"---\nlicense: odc-by\nconfigs:\n- config_name: default\n  data_files:\n  - split: train\n    path: data/*/*\n"
CARD += b"- config_name: sample-10BT\n  data_files:\n  - split: train\n    path: sample/10BT/*\n---\n# The web\n"
WEB = {"id": "<urn:uuid:1>", "dump": "CC-MAIN-2024-10", "url": "https://a.example", "token_count": 9}
LAYOUTS = {
    "FineWeb": {
        "data/CC-MAIN-2023-50/000_00000.parquet": parquet(FIRST, **WEB),
        "data/CC-MAIN-2024-10/000_00000.parquet": parquet(REST, **WEB),
        "sample/10BT/000_00000.parquet": parquet(FIRST[:2], **WEB),
        "README.md": CARD,
        ".gitattributes": b"*.parquet filter=lfs",
        "eval_results.csv": b"runname,steps,agg_score\nweb,1000,0.35\n",
        "lighteval_tasks.py": b"TASKS = []\n",
    },
    "FineWeb 2": {
        "data/deu_Latn/train/000_00000.parquet": parquet(TRAINED, **WEB),
        "data/deu_Latn/test/000_00000.parquet": parquet(HELD, **WEB),
    },
    "DCLM": {
        "global-shard_01_of_10/local-shard_0_of_10/shard_00000000_processed.jsonl.zst": zst(FIRST, metadata={"a": 1}),
        "global-shard_01_of_10/local-shard_1_of_10/shard_00000000_processed.jsonl.zstd": zst(REST, metadata={"a": 1}),
        "DCLM-baseline.paths.gz": gzip.compress(b"global-shard_01_of_10/a.jsonl.zst\n"),
        "README.md": b"# A baseline\n",
    },
    "Dolma": {
        "documents/books-0000.json.gz": gz(FIRST, id="1", source="books"),
        "documents/books-0000.json.gz.md5": b"0" * 32,
        "documents/wiki-0000.json.gz": gz(REST, id="2", source="wiki"),
        "attributes/quality/books-0000.json.gz": gzip.compress(b'{"id": "1", "attributes": {}}\n'),
        "urls.txt": b"https://a.example/books-0000.json.gz\r\nhttps://a.example/wiki-0000.json.gz\r\n",
        "urls/v1_7.txt": b"https://a.example/books-0000.json.gz\n",
        "README.md": b"How I downloaded this.\n",
        "download.sh": b"wget -i urls.txt\n",
    },
    "the Pile": {
        "train/00.jsonl.zst": zst(FIRST, meta={"pile_set_name": "Books"}),
        "train/01.jsonl.zst": zst(REST, meta={"pile_set_name": "Books"}),
        "val.jsonl.zst": zst(HELD),
        "test.jsonl.zst": zst(HELD),
        "SHA256SUMS.txt": b"0" * 64 + b"  train/00.jsonl.zst\n",
    },
    "the Pile in one folder": {"00.jsonl.zst": zst(TRAINED), "val.jsonl.zst": zst(HELD), "test.jsonl": lines(HELD)},
    "SlimPajama": {
        "train/chunk1/example_train_0.jsonl.zst": zst(FIRST, meta={"redpajama_set_name": "C4"}),
        "train/chunk2/example_train_0.jsonl.zst": zst(REST, meta={"redpajama_set_name": "C4"}),
        "validation/chunk1/example_holdout_0.jsonl.zst": zst(HELD),
        "test/chunk1/example_holdout_0.jsonl.zst": zst(HELD),
    },
    "C4": {
        "en/c4-train.00000-of-01024.json.gz": gz(TRAINED, timestamp="2019-04-25T12:57:54Z"),
        "en/c4-validation.00000-of-00008.json.gz": gz(HELD),
    },
    "multilingual C4": {
        "c4-de.tfrecord-00000-of-02048.json.gz": gz(TRAINED),
        "c4-de-validation.tfrecord-00000-of-00016.json.gz": gz(HELD),
    },
    "The Stack": {
        "data/c/train-00000-of-00257.parquet": parquet(FIRST, "content", hexsha="ab", lang="C"),
        "data/python/train-00000-of-00206.parquet": parquet(REST, "content", hexsha="ab", lang="Python"),
        "licenses.json": b'["MIT", "Apache-2.0"]',
        "programming-languages.json": b'{"C": [".c"]}',
    },
    "Common Crawl": {"wet/a-00000.warc.wet.gz": wet(TRAINED), "wet.paths.gz": gzip.compress(b"a-00000.warc.wet.gz\n")},
    "Spark and Dask": {
        "part.0.parquet": parquet(TRAINED),
        "_metadata": b"PAR1\0\0PAR1",
        "_common_metadata": b"PAR1\0\0PAR1",
        "_SUCCESS": b"",
        "_temporary/0/part.1.parquet": b"PAR1",
    },
}


@contextlib.contextmanager
def hub(files: dict[str, bytes], watch=lambda path, size: None):
    """Serve the dataset lab/web on loopback, and yield the address. `watch` sees each answer, and may return a 429."""

    committed = dict(files)

    def entry(path):
        if path not in files:
            return {"type": "directory", "path": path, "oid": "0", "size": 0}
        return {"type": "file", "path": path, "oid": hashlib.sha1(files[path]).hexdigest(), "size": len(files[path])}

    paths = {*files, *(name[: slash.start()] for name in files for slash in re.finditer("/", name))}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            address = urlsplit(self.path)
            path = unquote(address.path)
            if tree := re.fullmatch(r"/api/datasets/lab/web/tree/main/?(.*)", path):
                if tree[1] and tree[1] not in paths - files.keys():
                    return self.answer(b"", 404)
                below = [name for name in sorted(paths) if name.startswith(tree[1] and f"{tree[1]}/")]
                is_deep = "recursive=true" in address.query.lower()
                listed = [entry(name) for name in below if is_deep or name.rpartition("/")[0] == tree[1]]
                return self.answer(json.dumps(listed).encode())
            if re.fullmatch(r"/api/datasets/lab/web(/revision/(main|c0ffee))?", path):
                return self.answer(b'{"id": "lab/web", "sha": "c0ffee"}')
            content = files.get(path.removeprefix("/datasets/lab/web/resolve/main/"))
            content = committed.get(path.removeprefix("/datasets/lab/web/resolve/c0ffee/"), content)
            if content is None:
                return self.answer(b"", 404)
            span = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
            return self.answer(content[int(span[1]) : int(span[2]) + 1], 206) if span else self.answer(content)

        def do_POST(self):
            asked = unquote(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.answer(json.dumps([entry(name) for name in paths if f"paths={name}" in asked.split("&")]).encode())

        def answer(self, content, status=200):
            if refusal := watch(self.path, len(content)):
                status = refusal
                content = b""
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            if status == 404:
                self.send_header("X-Error-Code", "EntryNotFound")
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *given):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
