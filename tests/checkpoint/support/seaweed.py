"""The fixture `seaweed`: a real S3 server on loopback, with keys that have the policy of the guide, and wrong ones."""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from benchmarks.testbed import s3_server
from tests.ports import free_ports

GUIDE = Path(__file__).parents[3] / "docs" / "howto" / "bucket.md"
URL, REGION = "s3://bucket/run", "us-east-1"


def guide_documents() -> list[dict]:
    """Return the guide's policy and its lifecycle rule."""
    return [json.loads(one) for one in re.findall(r"```json\n(.*?)```", GUIDE.read_text(), re.DOTALL)]


def _access() -> tuple[dict, dict]:
    """Return the server's configuration of keys, and the policy of its bucket."""
    policy = guide_documents()[0]
    *others, last = policy["Statement"]
    condition = json.loads("{" + re.search('`("Condition".*?)`', GUIDE.read_text())[1] + "}")
    statements = {
        "guest": [*others, last],
        "amazon": [*others, last | condition],
        "claims-only": others,
        "reader": others[:2],
        "deleter": [*others, last | {"Action": ["s3:PutObject", "s3:DeleteObject"]}],
    }
    principal = re.search('"Principal": "(.*?)NAME"', GUIDE.read_text())[1]
    rules = [rule | {"Principal": principal + name} for name, own in statements.items() for rule in own]
    actions = dict.fromkeys(statements, "List:bucket") | {"owner": "Admin"}
    keys = s3_server.identities(actions)
    keys["identities"].append({"name": "anonymous", "actions": ["Read:public"]})
    return keys, policy | {"Statement": rules}


def write_key(path: Path, key: str) -> None:
    path.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = nothing\n")


@dataclass(frozen=True)
class Seaweed:
    endpoint: str

    def client(self, key: str = "owner"):
        import boto3

        keys = {"aws_access_key_id": key, "aws_secret_access_key": "nothing"}
        return boto3.client("s3", endpoint_url=self.endpoint, region_name=REGION, **keys)

    def use_file(self, patch: pytest.MonkeyPatch, path: Path, key: str) -> None:
        """The same with a key that is in a file of credentials."""
        self.use(patch, key)
        patch.delenv("AWS_ACCESS_KEY_ID")
        patch.delenv("AWS_SECRET_ACCESS_KEY")
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(path))
        write_key(path, key)

    def use(self, patch: pytest.MonkeyPatch, key: str) -> None:
        """Let stores that are opened from now on, and new processes, use this server with a key."""
        import s3fs

        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        variables = {"ENDPOINT_URL": self.endpoint, "DEFAULT_REGION": REGION, "EC2_METADATA_DISABLED": "true"}
        for name, value in (variables | {"ACCESS_KEY_ID": key, "SECRET_ACCESS_KEY": "nothing"}).items():
            patch.setenv(f"AWS_{name}", value)
        s3fs.S3FileSystem.clear_instance_cache()


@pytest.fixture(scope="module")
def seaweed() -> Iterator[Seaweed]:
    if s3_server.program() is None:
        pytest.skip("needs the program `weed` (package seaweedfs of conda-forge)")
    keys, policy = _access()
    with s3_server.s3_server(keys, free_ports(len(s3_server.PORTS))) as running:
        server = Seaweed(running.endpoint)
        with contextlib.closing(server.client()) as client:
            client.create_bucket(Bucket="bucket")
            client.create_bucket(Bucket="public")
            client.put_bucket_policy(Bucket="bucket", Policy=json.dumps(policy))
        deadline = time.monotonic() + s3_server.START_S
        with contextlib.closing(server.client("guest")) as client:
            while not _takes_data(client):
                assert time.monotonic() < deadline, running.log
                time.sleep(0.1)
        yield server


def _takes_data(client) -> bool:
    with contextlib.suppress(client.exceptions.ClientError):
        return bool(client.put_object(Bucket="bucket", Key="run/ready", Body=b"the policy is in force"))
    return False
