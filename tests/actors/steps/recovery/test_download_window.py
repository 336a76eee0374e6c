"""A file's requests fill a fast line, and keep a slow one's queue short."""

from __future__ import annotations

from actors.steps.recovery.chunk_fetch import WINDOW
from actors.steps.recovery.download import FILE_CHUNK_BYTES, Download
from actors.steps.recovery.transfer_messages import TransferKind

CHUNKS = 64


def requests_per_round_trip(round_trip_s):
    download = Download(TransferKind.FILE, b"name", CHUNKS * FILE_CHUNK_BYTES, patience_s=120.0)
    download.offered(["keeper"])
    now = 1000.0
    counts = []
    while not download.complete:
        requests = download.requests(now)
        counts.append(len(requests))
        now += round_trip_s
        for peer, request in requests:
            download.take(now, peer, request.chunk, bytes(FILE_CHUNK_BYTES))
    return counts


def test_a_file_crosses_a_fast_line_in_three_round_trips():
    assert len(requests_per_round_trip(0.02)) == 3


def test_few_chunks_wait_on_a_slow_line():
    assert max(requests_per_round_trip(2.0)) == WINDOW
