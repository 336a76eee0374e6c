"""Bytes that an origin gets from an S3 server with shards, over the bytes of the token ids that it uses.

The server is moto, on loopback. It counts the bodies of all its answers: manifest, checksums and what is read ahead.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

from orchestrator.data.config import DataConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.stored.shard_writer import write_shards
from sharding.train_config import TrainConfig

LENGTHS = (128, 1024)
STEPS = 50
"""Of a longer run, so the last ones that are read ahead count as waste."""
URL = "s3://corpus/shards"


def bytes_read_ratio(source: Path, tokenizer: str) -> float:
    """Return the worst ratio of `LENGTHS`, for one of two origins."""
    data = DataConfig(source=str(source), tokenizer=tokenizer, cache=str(source.parent / "cache"))
    ratios = []
    with _server() as sent:
        width = write_shards(data, URL).shards.ids.dtype.itemsize
        for length in LENGTHS:
            sent.clear()
            before = set(threading.enumerate())
            train = TrainConfig(steps=2 * STEPS, num_microbatches=2, microbatch_size=2, seq_len=length)
            tokens = OpenTokens(replace(data, source=URL, tokenizer="bytes"), train)()
            used = sum(tokens.microbatch(step, 1).size for step in range(STEPS)) + tokens.validation(1).size
            for thread in set(threading.enumerate()) - before:
                if thread.name == "tokens":  # still reading ahead
                    thread.join()
            ratios.append(sum(sent) / (used * width))
    return max(ratios)


@contextmanager
def _server() -> Iterator[list[int]]:
    """Serve the bucket of `URL`, and give a list that gets the size of each answer."""
    import boto3
    from moto.server import DomainDispatcherApplication, create_backend_app
    from werkzeug.serving import make_server

    sent: list[int] = []
    moto: Any = DomainDispatcherApplication(create_backend_app)

    def counting(request: Any, respond: Any) -> list[bytes]:
        body = b"".join(moto(request, respond))
        sent.append(len(body))
        return [body]

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server("127.0.0.1", 0, counting, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    variables = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.port}",
        "AWS_ACCESS_KEY_ID": "nobody",
        "AWS_SECRET_ACCESS_KEY": "nothing",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    try:
        with patch.dict(os.environ, variables):
            boto3.client("s3").create_bucket(Bucket="corpus")
            yield sent
    finally:
        server.shutdown()
