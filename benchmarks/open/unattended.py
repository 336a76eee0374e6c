"""A lab leaves its run alone: two founding sites, a bucket and a contributor, all real processes on loopback.

The first site is a Ray job. Its driver is killed, and the same line is submitted again. The bucket is away for a minute
while a checkpoint is due, and its key is replaced while the next one is. The second site loses power. Meanwhile a
visitor looks at the public page every second.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from benchmarks.open.journey import RUN, Story, busy_s
from benchmarks.testbed import s3_server
from benchmarks.testbed.loopback_club import LoopbackFriend
from benchmarks.testbed.netlab.club import HANGS_S, say
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.open_run.demo.machines import free_ports
from orchestrator.open_run.public_page.health import state_at
from orchestrator.open_run.public_page.summary import Summary
from orchestrator.run.local.ray_privacy import private_environment

STEP_S = 4.0
INTERVAL = 24
"""The steps between two checkpoints. As in a real run, they are further apart than an outage lasts."""
LEAD = 4
"""An outage of the bucket begins this many steps before a checkpoint."""
OUTAGE_S = 60.0
WITHOUT_KEY_S = 30.0
"""The time between the end of the old key and the arrival of the new one."""
OFF_S = 75.0
"""The time for which the driver and the second site are away. It exceeds the minute in which the page has to say so."""
MICROBATCHES = 6
ROUND = 4
SETTINGS = (
    f"run_id={RUN}",
    "layout.stages=3",
    "layout.replicas=1",
    "layout.reserved_stages=[0,-1]",
    "layout.max_model_share=0.8",
    "mesh.profile=lan",
    "train.steps=100000",
    f"train.num_microbatches={MICROBATCHES}",
    "train.seq_len=32",
    "train.validate_every=0",
    f"averaging.interval={ROUND}",
    "limits.compute_share=0.25",
    f"checkpoint.interval={INTERVAL}",
    "checkpoint.keep_last=100",
    "checkpoint.url=s3://lab/model",
    "checkpoint.resume=s3://lab/model",
    "public.page=s3://lab/page",
    "public.min_up_mbps=0",
    "telemetry.wandb=disabled",
)
"""Beside `open_small.yaml`."""
CONFIG = ("--config", str(RUN_CONFIGS / "open_small.yaml"), *SETTINGS)
HOSTS = ("127.0.0.1", "127.0.0.1", "127.0.0.2", "127.0.0.1", "127.0.0.2")
"""The machines of the three stages' founders and of the two holders."""


class JobLab(LoopbackFriend):
    """A site whose commands are jobs of its Ray cluster."""

    def __init__(self, folder: Path, temp: str, variables: dict[str, str]) -> None:
        ray = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": os.urandom(32).hex(), "PYTHONUNBUFFERED": "1"}
        ray["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # otherwise Ray takes the machine's address in place of loopback
        ray["RAY_DASHBOARD_STARTUP_TIMEOUT_S"] = "600"  # on a busy machine, Ray would go on without its job server
        folder.mkdir()
        super().__init__(folder, temp, private_environment(folder) | ray | variables)
        self._ports = dict(zip(("port", "dashboard-port", "dashboard-agent-listen-port"), free_ports(3), strict=True))

    def _ray(self, output: str, *arguments: str) -> subprocess.Popen[bytes]:
        with (self.folder / output).open("ab") as file:
            command = [sys.executable, "-m", "ray.scripts.scripts", *arguments]
            process = subprocess.Popen(
                command, cwd=self.folder, env=self._environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        self._started.append(process)
        return process

    def start_ray(self) -> None:
        """Start its cluster."""
        options = ["--node-ip-address=127.0.0.1", f"--object-store-memory={128 << 20}", "--disable-usage-stats"]
        options += [f"--{name}={port}" for name, port in self._ports.items()]
        self.process = self._ray("ray.txt", "start", "--head", "--block", *options)

    def switch_on(self) -> None:
        """Submit the site's line, and follow its log."""
        address = f"http://127.0.0.1:{self._ports['dashboard-port']}"
        entrypoint = [sys.executable, "-m", "orchestrator", *self.command]
        self.process = self._ray("output.txt", "job", "submit", "--address", address, "--", *entrypoint)


@dataclass
class Visitor:
    """Reads the page from the bucket every second, and compares its state with the states that are true."""

    client: Any
    true_states: set[str] = field(default_factory=lambda: {"training"})
    longest_wrong_s: float = 0.0

    def state(self) -> str:
        """Return what a browser would show now; empty while the bucket, and so the page, is away."""
        try:
            body = self.client.get_object(Bucket="lab", Key="page/run.json")["Body"].read()
        except Exception:  # botocore has no common base class for its failures
            return ""
        return state_at(TypeAdapter(Summary).validate_json(body), time.time())

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Look while the block lasts."""
        ended = threading.Event()

        def watch() -> None:
            right_at = time.monotonic()
            last = None
            while not ended.wait(1.0):
                state = self.state()
                seen = f"the page says: {state or 'nothing'}; true is: {' or '.join(sorted(self.true_states))}"
                if seen != last:
                    say(seen)
                    last = seen
                if state in ("", *self.true_states):
                    right_at = time.monotonic()
                self.longest_wrong_s = max(self.longest_wrong_s, time.monotonic() - right_at)

        thread = threading.Thread(target=watch)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()


class Unattended(Story):
    """The story of this module. `owner` is the first site."""

    def __init__(self, owner: JobLab, second: LoopbackFriend, bucket: s3_server.S3Server) -> None:
        super().__init__(owner)
        self._lab = owner
        self.second = second
        self._bucket = bucket
        self._key = "first-key"
        self.visitor = Visitor(_client(bucket.endpoint))

    @property
    def step(self) -> int:
        """The number of steps that the first site's report has."""
        return max((int(line["commit"]) for line in self.owner.steps(RUN)), default=0)

    def found(self) -> None:
        """Invite both sites, and start them."""
        self.visitor.client.create_bucket(Bucket="lab")
        self._hand_out_key()
        self._lab.start_ray()
        door, *ports = free_ports(1 + len(HOSTS))
        addresses = [f"--address={host}:{port}" for host, port in zip(HOSTS, ports, strict=True)]
        invitation = self.owner.folder / "invitation"
        self.owner.run("invite", "--out", str(invitation), *addresses, *CONFIG)
        members = json.loads((invitation / "roster.json").read_text())["members"]
        shutil.copytree(invitation, self.second.folder / "invitation", ignore=shutil.ignore_patterns("owner"))
        for site, command, host in ((self.owner, "train", HOSTS[0]), (self.second, "simulate", HOSTS[-1])):
            names = ",".join(member["name"] for member in members if member["address"].startswith(f"{host}:"))
            site.command = [command, *CONFIG, f"mesh.participants=[{names}]", f"public.listen={host}:{door}"]
            site.command += [f"mesh.invitation_dir={site.folder}/invitation", f"telemetry.output={site.folder}/outputs"]
        self.wait(lambda: "Ray runtime started" in self.owner.said("ray.txt"), "the lab's cluster")
        self.owner.switch_on()
        self.second.switch_on()

    def _hand_out_key(self) -> None:
        for site in (self.owner, self.second):
            (site.folder / ".aws").mkdir(exist_ok=True)
            text = f"[default]\naws_access_key_id = {self._key}\naws_secret_access_key = {s3_server.SECRET}\n"
            (site.folder / ".aws" / "credentials").write_text(text)

    def slow_down(self) -> None:
        """Enlarge the batch until a step takes about `STEP_S`, however fast this machine is.

        A step's time grows more slowly than its batch, so each size is measured.
        """
        microbatches = MICROBATCHES
        while (seconds := self._seconds_a_step()) < 0.9 * STEP_S:
            microbatches = math.ceil(microbatches * STEP_S / seconds)
            self.owner.run("set", RUN, f"train.num_microbatches={microbatches}")

    def _seconds_a_step(self) -> float:
        """Wait for two more rounds, and return the time of their fastest step: other work only slows one down."""
        last = self.step + 2 * ROUND
        self.wait(lambda: self.step >= last, "two rounds to time")
        return min(float(line["seconds"]) for line in self.owner.steps(RUN)[-2 * ROUND :])

    def _before_checkpoint(self) -> int:
        """Wait until a checkpoint is about to be due, and return its step."""
        due = (self.step + LEAD) // INTERVAL * INTERVAL + INTERVAL
        self.wait(lambda: self.step >= due - LEAD, f"step {due - LEAD}")
        return due

    def lose_bucket(self) -> None:
        """Switch the bucket off for a minute in which a checkpoint is due."""
        due = self._before_checkpoint()
        self._bucket.stop()
        time.sleep(OUTAGE_S)
        self.wait(lambda: self.step >= due, "a checkpoint that is due without a bucket")
        self._bucket.start(_keys(self._key))

    def replace_key(self) -> None:
        """Revoke the sites' key just before a checkpoint, and write the new one into their files a little later."""
        due = self._before_checkpoint()
        self._key = "second-key"
        self._bucket.stop()
        self._bucket.start(_keys(self._key))
        time.sleep(WITHOUT_KEY_S)
        self.wait(lambda: self.step >= due, "a checkpoint that is due without a key")
        self._hand_out_key()

    def lose_second_site(self) -> None:
        """Cut its power, and let its machine repeat its command later."""
        self.second.cut_power()
        self.visitor.true_states = {"paused"}
        time.sleep(OFF_S)
        known = len(self.owner.steps(RUN))
        self.second.switch_on()
        self.wait(lambda: len(self.owner.steps(RUN)) > known, "the second site's return")
        self.visitor.true_states = {"training"}

    def await_checkpoints(self) -> None:
        """Wait until the newest checkpoint that was due is written, or the next one is due, which replaces it.

        Otherwise, on a machine that has become faster, one outage would follow the other without a break.
        """
        due = self.step // INTERVAL * INTERVAL
        self.wait(lambda: due not in self.missed_checkpoints() or self.step >= due + INTERVAL, "the checkpoint")
        if missed := self.missed_checkpoints():
            say(f"the checkpoints of these steps are missing: {missed}")

    def missed_checkpoints(self, *, has_stopped: bool = False) -> list[int]:
        """Return the steps at which a checkpoint was due, and of which the bucket has none. A stop makes one due."""
        pages = self.visitor.client.get_paginator("list_objects_v2").paginate(Bucket="lab", Prefix="model/")
        names = " ".join(entry["Key"] for page in pages for entry in page.get("Contents", ()))
        saved = {int(commit) for commit in re.findall(r"t\d+-c(\d+)/manifest", names)}
        due = set(range(INTERVAL, self.step + 1, INTERVAL))
        if has_stopped:
            due.add(int(self.owner.steps(RUN)[-1]["commit"]))
        return sorted(due - saved)


def play(folder: Path) -> dict[str, float]:
    """Return the figures of a story whose machines have their files in this folder."""
    with contextlib.ExitStack() as stack:
        bucket = stack.enter_context(s3_server.s3_server(_keys("first-key"), free_ports(len(s3_server.PORTS))))
        variables = {"AWS_ENDPOINT_URL": bucket.endpoint, "AWS_DEFAULT_REGION": s3_server.REGION}
        variables["AWS_EC2_METADATA_DISABLED"] = "true"
        folders = [tempfile.TemporaryDirectory(prefix="tm-", dir="/tmp", ignore_cleanup_errors=True) for _ in range(3)]
        temps = [stack.enter_context(temporary) for temporary in folders]
        lab = JobLab(folder / "lab", temps[0], variables)
        second = LoopbackFriend(folder / "second", temps[1], variables)
        ada = LoopbackFriend(folder / "Ada", temps[2], variables)
        for machine in (lab, second, ada):
            stack.callback(machine.cut_power)
        story = Unattended(lab, second, bucket)
        story.found()
        story.open()
        story.come(ada)
        story.wait(lambda: story.has_joined(ada), "the contributor")
        story.wait(lambda: story.step, "the first round")
        visitor = story.visitor
        with visitor.watching():
            visitor.true_states = {"training", "no news"}
            steps_lost = story.replace_driver(OFF_S)
            visitor.true_states = {"training"}
            story.slow_down()
            story.lose_bucket()
            story.await_checkpoints()
            story.replace_key()
            story.await_checkpoints()
            story.lose_second_site()
            story.await_work(ada)
            lab.run("stop", RUN)
            visitor.true_states = {"stopping", "stopped"}
            assert lab.process is not None
            job_code = lab.process.wait(HANGS_S)
            story.wait(lambda: visitor.state() == "stopped", "the page of a stopped run")
        has_given_up = ada.process is None or ada.process.poll() is not None
        return {
            "commands_repeated_by_contributors": ada.commands - 1 + has_given_up,
            "steps_lost_by_driver": steps_lost,
            "checkpoints_missed": len(story.missed_checkpoints(has_stopped=True)),
            "page_wrong_s": visitor.longest_wrong_s,
            "stopped_job_exit_code": job_code,
        }


def figures() -> dict[str, float]:
    """Return the figures of `bench open --only unattended`."""
    if s3_server.program() is None:
        raise SystemExit("This needs the program `weed`, from conda-forge's package seaweedfs.")
    began = busy_s()
    with tempfile.TemporaryDirectory(prefix="tessera-open-") as folder:
        return play(Path(folder)) | {"core_minutes": (busy_s() - began) / 60}


def _keys(lab_key: str) -> dict[str, Any]:
    return s3_server.identities({lab_key: "Admin", "visitor": "Admin"})


def _client(endpoint: str) -> Any:
    import boto3
    from botocore.config import Config

    impatient = Config(retries={"total_max_attempts": 1}, connect_timeout=2, read_timeout=10)
    keys = {"aws_access_key_id": "visitor", "aws_secret_access_key": s3_server.SECRET}
    return boto3.client("s3", endpoint_url=endpoint, region_name=s3_server.REGION, config=impatient, **keys)
