"""A real S3 server on loopback: SeaweedFS, whose program `weed` is in conda-forge's package `seaweedfs`."""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

PORTS = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
REGION = "us-east-1"
SECRET = "nothing"
START_S = 300.0


def identities(actions: Mapping[str, str]) -> dict[str, Any]:
    """Return the server's configuration of keys, from name -> what it may do. A key's id is its name."""
    entries = [
        {"name": name, "credentials": [{"accessKey": name, "secretKey": SECRET}], "actions": [action]}
        for name, action in actions.items()
    ]
    return {"identities": entries}


class S3Server:
    """Keeps its files while it is stopped and started again."""

    def __init__(self, folder: Path, ports: Sequence[int]) -> None:
        self._folder = folder
        self._ports = dict(zip(PORTS, ports, strict=True))
        self._process: subprocess.Popen[bytes] | None = None
        self.endpoint = f"http://127.0.0.1:{self._ports['s3.port']}"

    @property
    def log(self) -> str:
        """The end of what it has printed."""
        return (self._folder / "log").read_text()[-3000:]

    def start(self, keys: Mapping[str, Any]) -> None:
        """Start it with these `identities`, and wait until it listens. Raises RuntimeError."""
        folder = self._folder
        (folder / "access.json").write_text(json.dumps(keys))
        command = ["weed", "-logtostderr", "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
        command += [f"-dir={folder}", "-master.peers=none", "-master.volumeSizeLimitMB=256", "-volume.max=64"]
        command += ["-volume.minFreeSpace=0", "-s3", "-s3.config=access.json", "-s3.port.iceberg=0"]
        command += [f"-{part}.localSocket={folder}/{part}.sock" for part in ("filer", "s3")]
        command += [f"-{name}={port}" for name, port in self._ports.items()]
        with (folder / "log").open("a") as log:
            environment = {"HOME": str(folder)}
            self._process = subprocess.Popen(
                command, executable=program(), cwd=folder, env=environment, stdout=log, stderr=log
            )
        deadline = time.monotonic() + START_S
        while not _listens(self._ports["s3.port"]):
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"The S3 server has not started:\n{self.log}")
            time.sleep(0.1)

    def stop(self) -> None:
        """End it at once."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        for name, port in self._ports.items():  # it has no option for the place of these
            Path(f"/tmp/seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)


def program() -> str | None:
    """Return the path of `weed`; None if it is not installed."""
    return shutil.which("weed")


@contextlib.contextmanager
def s3_server(keys: Mapping[str, Any], ports: Sequence[int]) -> Iterator[S3Server]:
    """Yield a running server without buckets. It needs as many free ports as `PORTS` has names."""
    with tempfile.TemporaryDirectory(prefix="tw-", dir="/tmp") as folder:
        server = S3Server(Path(folder), ports)
        try:
            server.start(keys)
            yield server
        finally:
            server.stop()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
