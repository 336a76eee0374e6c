"""Each block that is read is the one whose fingerprint the run has, and public shards need no key."""

from __future__ import annotations

import json
import shutil
import threading
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest

from orchestrator.config.loading import config_hash
from orchestrator.config.run_config import ConfigError
from orchestrator.data.errors import DataError
from orchestrator.data.stored.shard_format import BLOCK_TOKENS, block_type, checked_ids, pack_blocks
from orchestrator.data.stored.shards import find_shards
from orchestrator.data.stored.source_digest import open_signed, source_digest, unchecked_sources
from orchestrator.migrations import shards_1
from orchestrator.run.preparation.resolve import resolve_data
from tests.checkpoint.support.store_urls import bucket  # noqa: F401
from tests.orchestrator.data.stored.corpora import TEXTS, configured, opened, samples, write, write_rows

FORMAT_1 = Path(__file__).parents[3] / "releases" / "shards"
MANIFEST = Path("shards/tessera-shards.json")


def packed(ids, tokens, shard_hash):
    """Return the file of a shard of version 1. `ids` are its `tokens`, and the next one if there is any."""
    blocks = -(-tokens // shards_1.BLOCK)
    padded = np.zeros(blocks * shards_1.BLOCK + 1, ids.dtype)
    padded[: len(ids)] = ids
    rows = np.zeros(blocks, shards_1.block_type(ids.dtype))
    rows["ids"] = np.lib.stride_tricks.sliding_window_view(padded, shards_1.BLOCK + 1)[:: shards_1.BLOCK]
    rows["crc"] = shards_1.checksums(rows, shard_hash, 0)
    return rows.tobytes()


@pytest.fixture
def shards():
    return write("shards", source=write_rows("rows.jsonl", TEXTS[:100])).shards


def forge_shard(shards, number: int) -> str:
    """Put a well-formed shard with one other id in the place of one, and return its root."""
    ids = shards.ids[2048 * number : 2048 * (number + 1) + 1].copy()
    ids[1500] ^= 1
    content, root = pack_blocks(ids, 2048)
    Path(f"shards/shard-{number:05d}.tokens").write_bytes(content)
    return root


@pytest.mark.parametrize("blocks", [1, 2, 3, 5, 8])
def test_a_block_passes_only_unchanged_and_in_its_place(blocks: int) -> None:
    tokens = blocks * BLOCK_TOKENS - 7
    ids = np.random.default_rng(0).integers(0, 50_000, tokens).astype("<u2")
    content, root = pack_blocks(ids, tokens)
    layout = block_type(tokens, ids.dtype)
    assert np.array_equal(checked_ids(content, layout, root, 0)[:tokens], ids)
    for number in range(blocks):
        block = content[number * layout.itemsize : (number + 1) * layout.itemsize]
        assert [at for at in range(blocks) if checked_ids(block, layout, root, at) is not None] == [number]
        for at in (0, 2 * BLOCK_TOKENS, *range(2 * BLOCK_TOKENS + 2, len(block), 16)):
            assert checked_ids(block[:at] + bytes([block[at] ^ 1]) + block[at + 1 :], layout, root, number) is None


def test_a_forged_shard_is_named_and_gives_no_sample(shards) -> None:
    tokens = opened("data.source=shards")
    forge_shard(shards, 1)
    with pytest.raises(DataError, match=r"^shard-00001\.tokens of data\.source '.*shards' is damaged or was changed"):
        samples(tokens)


@pytest.mark.parametrize(
    "setting",
    ["data.source=shards", "data.mix=[{source: shards}, {source: other}]", "data.validation=shards"],
    ids=["alone", "in a mix", "for validation"],
)
def test_a_manifest_that_is_replaced_with_the_data_is_not_that_of_the_run(shards, setting: str) -> None:
    write("other", source=write_rows("other.jsonl", TEXTS[100:]))
    config = configured(setting, *["data.source=other"] * ("validation" in setting))
    signed = resolve_data(config)
    roots = [forge_shard(shards, 0), *shards.manifest.shards[1:]]
    MANIFEST.write_bytes(replace(shards.manifest, shards=roots).dump())
    with pytest.raises(ConfigError, match="is not the run's data"):
        resolve_data(signed)
    assert config_hash(resolve_data(config)) != config_hash(signed)


def test_format_1_cannot_claim_the_fingerprint_of_checked_shards(shards) -> None:
    signed = resolve_data(configured("data.source=shards"))
    for number, root in enumerate(shards.manifest.shards):
        tokens = shards.manifest.tokens_of(number)
        Path(f"shards/shard-{number:05d}.tokens").write_bytes(packed(np.ones(tokens, "u1"), tokens, root))
    claimed = replace(shards.manifest.whole, fingerprint=shards.record.fingerprint)
    MANIFEST.write_bytes(replace(shards.manifest, whole=claimed, version=1).dump())
    with pytest.raises(DataError, match=r"the manifest .* is damaged"):
        resolve_data(signed)


def test_the_digest_of_one_source_follows_its_tokens_and_not_its_names(shards) -> None:
    data = configured("data.source=shards").data
    digest = source_digest(data)
    write("copy", source=shutil.copy("rows.jsonl", "renamed.jsonl"))
    assert np.array_equal(open_signed(configured("data.source=copy").data, digest).ids[:], shards.ids[:])
    text = configured("data.source=rows.jsonl").data
    assert open_signed(text, source_digest(text)).record.tokens == shards.record.tokens
    with pytest.raises(DataError, match="has no shards that can be read"):
        open_signed(text, digest)
    for change in ({"separator": 7}, {"files": {"tokenizer.json": (1, "0" * 32)}}, {"conversations": True}):
        MANIFEST.write_bytes(replace(shards.manifest, **change).dump())
        with pytest.raises(DataError, match="is not what the run's owner has signed"):
            open_signed(data, digest)


def test_only_data_that_are_all_in_format_2_are_checked_by_block(shards) -> None:
    assert not unchecked_sources(configured("data.source=shards").data)
    mix = f"data.mix=[{{source: shards}}, {{source: {FORMAT_1}}}]"
    data = configured(mix, "data.validation=rows.jsonl").data
    assert unchecked_sources(data) == [str(FORMAT_1), data.validation]


@pytest.fixture
def web_server() -> Iterator[str]:
    """Serves the working folder, also by ranges."""
    folder = Path.cwd()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            content = (folder / self.path[1:]).read_bytes()
            start, _, last = self.headers.get("Range", f"bytes=0-{len(content)}").removeprefix("bytes=").partition("-")
            content = content[int(start) : int(last) + 1]
            self.send_response(206 if "Range" in self.headers else 200)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *given) -> None:
            """Keep quiet."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.connected
def test_shards_are_read_and_checked_from_a_web_server(shards, web_server: str) -> None:
    local = opened("data.source=shards", "train.steps=1")
    remote = opened(f"data.source={web_server}/shards", "train.steps=1")
    assert remote.fingerprint == local.fingerprint and np.array_equal(remote.microbatch(0, 0), local.microbatch(0, 0))
    forge_shard(shards, 0)
    with pytest.raises(DataError, match="is damaged or was changed"):
        remote.corpus.ids[0:10]


@pytest.mark.slow
@pytest.mark.connected
def test_a_public_bucket_is_read_without_a_key_and_a_private_one_with_it(shards, bucket, monkeypatch) -> None:  # noqa: F811
    import boto3

    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    client = boto3.client("s3")
    client.create_bucket(Bucket="corpus")
    client.put_object(Bucket="corpus", Key="rows.jsonl", Body=Path("rows.jsonl").read_bytes())
    write("s3://corpus/shards", source="s3://corpus/rows.jsonl")
    assert find_shards("s3://corpus/shards").record == shards.record
    actions = ["s3:GetObject", "s3:HeadObject"]  # only moto has the second; S3 includes it in the first
    public = {"Effect": "Allow", "Principal": "*", "Action": actions, "Resource": "arn:aws:s3:::corpus/*"}
    client.put_bucket_policy(Bucket="corpus", Policy=json.dumps({"Version": "2012-10-17", "Statement": [public]}))
    monkeypatch.setattr("aiobotocore.signers.AioRequestSigner.get_auth_instance", None)  # nothing can be signed
    assert np.array_equal(find_shards("s3://corpus/shards").ids[:], shards.ids[:])
