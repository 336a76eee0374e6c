"""A user's machine at a site of the small internet: it runs `tessera` commands, with its own files and its own Ray."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.testbed.netlab.lab import ROOT, inside
from benchmarks.testbed.netlab.router import SiteConfig

COMMAND_S = 120.0


def kill_all(site: SiteConfig) -> None:
    """Disconnect a site, and then kill all processes in its namespace."""
    subprocess.run(["ip", "-n", site.edge, "link", "set", "wan", "down"], check=True)
    while pids := subprocess.check_output(["ip", "netns", "pids", site.namespace]).split():
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)


class UserMachine:
    """One machine. Its files, and the output of its commands (`output.txt`), are in `folder`."""

    def __init__(self, site: SiteConfig, folder: Path) -> None:
        self.site = site
        self.folder = folder
        folder.mkdir(parents=True)
        self._temp = tempfile.TemporaryDirectory(prefix="tm-", dir="/tmp", ignore_cleanup_errors=True)
        self._environment = {key: value for key, value in os.environ.items() if not key.startswith("RAY_")}
        self._environment |= {"XDG_STATE_HOME": str(folder), "TMPDIR": self._temp.name, "PYTHONUNBUFFERED": "1"}
        self._process: subprocess.Popen[bytes] | None = None

    def _command(self, *arguments: str) -> list[str]:
        return inside(self.site.namespace, "-m", "orchestrator", *arguments)

    def start(self, *arguments: str) -> None:
        """Start a command that trains."""
        command = self._command(*arguments, f"telemetry.output={self.folder / 'outputs'}")
        with (self.folder / "output.txt").open("ab") as output:
            self._process = subprocess.Popen(
                command, cwd=ROOT, env=self._environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )

    def run(self, *arguments: str) -> str:
        """Run a command to its end and return its output. Raises RuntimeError if it fails."""
        command = self._command(*arguments)
        done = subprocess.run(
            command, cwd=ROOT, env=self._environment, capture_output=True, text=True, timeout=COMMAND_S, check=False
        )
        if done.returncode:
            raise RuntimeError(f"tessera {arguments[0]} failed at {self.site.name}: {done.stdout}{done.stderr}")
        return done.stdout

    @property
    def has_ended(self) -> bool:
        """Whether the command that trains has ended by itself."""
        return self._process is not None and self._process.poll() is not None

    def steps(self) -> list[dict[str, Any]]:
        """Return the committed steps that this machine has recorded."""
        texts = (path.read_text() for path in self.folder.glob("outputs/*/metrics.jsonl"))
        return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]  # the last may be incomplete

    def power_off(self) -> None:
        """Disconnect the machine and kill its processes. Others get no packet that tells them."""
        kill_all(self.site)
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._process = None
        self._temp.cleanup()
