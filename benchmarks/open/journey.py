"""A lab under `ray job submit`, and five strangers behind routers with its public line. All are real processes.

One stranger's uplink is too slow, one cheats, and one has to queue until the cheat is removed. One gives a NaN, one
freezes, and a holder is killed. Meanwhile, the owner changes the mix and begins the decay.
Then the lab loses power and submits the same job again.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil

from actors.steps.consensus.contributors import public_name
from actors.steps.consensus.decision import Decision
from benchmarks.testbed.netlab.club import HANGS_S, Friend, say
from benchmarks.testbed.netlab.lab import ROOT, inside, lab, unavailable
from benchmarks.testbed.netlab.nat import PORT_RESTRICTED
from benchmarks.testbed.netlab.router import SiteConfig
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.ledger.ledger_file import Ledger
from orchestrator.run.local.ray_privacy import private_environment

RUN = "open"
SHARDS_PORT = 8000
SETTINGS = (
    f"run_id={RUN}",
    "layout.replicas=1",
    "train.steps=100000",
    "train.num_microbatches=6",
    "train.seq_len=32",
    "averaging.interval=4",
    "checkpoint.interval=8",
    "checkpoint.url=store",
    "checkpoint.resume=store",
    "public.min_up_mbps=5",
    "public.page=page",
    "telemetry.output=outputs",
    "telemetry.wandb=disabled",
)
"""Beside `open_small.yaml`. Paths are in the lab's home."""
PACE = "limits.compute_share=0.3"
"""The reserved stage sets the pace, so that the run costs little processor time while strangers start."""
FLAKY = {"RAY_preload_python_modules": "benchmarks.open.flaky_card"}
"""The variables of a machine whose card fails on request."""


def _participant(machine: Friend, name: str) -> psutil.Process:
    """Return the process of the machine's participant whose name begins like this."""
    locks = {str(path) for path in machine.folder.resolve().rglob(f"{name}*/lock")}
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if "MeshActor" in " ".join(process.cmdline()) and any(file.path in locks for file in process.open_files()):
                return process
    raise RuntimeError(f"{machine.name} runs no participant {name}.")


class Story:
    """The lab and the strangers. Each method waits until its part has happened, or raises RuntimeError."""

    def __init__(self, owner: Friend) -> None:
        self.owner = owner
        self.strangers: list[Friend] = []
        self.line = ""
        self._opened_at = 0.0
        self._killed = ""

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Raise RuntimeError if it takes too long, or the lab's command ends meanwhile."""
        deadline = time.monotonic() + HANGS_S
        while not condition():
            has_ended = self.owner.process is not None and self.owner.process.poll() is not None
            if (has_ended and not condition()) or time.monotonic() > deadline:
                outputs = "\n".join(f"--- {one.name}\n{one.said()[-3000:]}" for one in (self.owner, *self.strangers))
                raise RuntimeError(f"The wait for {what} has failed.\n{outputs}")
            time.sleep(0.25)
        say(what)

    def open(self) -> None:
        """Print the line once the run trains."""
        self.wait(lambda: self.owner.has_said("step 1/"), "the first step")
        self._opened_at = time.time()
        self.line = re.findall(r"tessera join (\S+)", self.owner.run("ticket", RUN, "--public"))[0]

    def come(self, stranger: Friend, *options: str) -> None:
        """Let a stranger type its one command."""
        self.strangers.append(stranger)
        stranger.command = ["join", self.line, "--name", stranger.name, *options]
        stranger.switch_on()

    def has_joined(self, stranger: Friend, times: int = 1) -> bool:
        """Whether the lab has announced a stranger in so many starts of the run."""
        return len(set(re.findall(rf"door\d*_{stranger.name}-(\d+)-\w+[^\n]* joined", self.owner.said()))) >= times

    def await_refusal(self, stranger: Friend) -> None:
        """Wait until a stranger's command has ended."""
        self.wait(lambda: stranger.process and stranger.process.poll() is not None, f"the refusal of {stranger.name}")

    def _lines(self, file: str) -> list[dict[str, Any]]:
        return list(map(json.loads, self.owner.said(f"outputs/{RUN}/{file}").split("\n")[:-1]))

    def await_work(self, *strangers: Friend) -> None:
        """Wait until further steps count work of these strangers."""
        awaited = sorted(stranger.name for stranger in strangers)
        known = len(self.owner.steps(RUN))

        def has_worked() -> bool:
            names = (name for step in self.owner.steps(RUN)[known:] for name, work in step["counted"].items() if work)
            return set(map(public_name, names)).issuperset(awaited)

        self.wait(has_worked, f"work of {' and '.join(awaited)}")

    def give_nan(self, stranger: Friend) -> None:
        """Let a `FLAKY` card compute one NaN, and wait until both terminals name its machine."""
        (stranger.folder / "card-nan").touch()
        warning = re.compile(
            rf"(door_{stranger.name}-|{stranger.name}'s machine).* has computed a value that is not finite"
        )
        self.wait(lambda: warning.search(stranger.said()) and warning.search(self.owner.said()), "the NaN")

    @contextlib.contextmanager
    def frozen(self, stranger: Friend) -> Iterator[None]:
        """Freeze a `FLAKY` card in a pass, and its participant as soon as the terminal says why it is left out."""
        known = len(stranger.said())
        reason = re.compile(rf"goes on without {stranger.name}'s machine: \w")
        (stranger.folder / "card-hangs").touch()
        self.wait(lambda: reason.search(stranger.said(), known), f"the reason why {stranger.name} is left out")
        process = _participant(stranger, "door_")
        process.suspend()
        try:
            yield
        finally:
            (stranger.folder / "card-hangs").unlink()
            with contextlib.suppress(psutil.NoSuchProcess):  # its driver replaces one that is silent for long
                process.resume()

    def kill_holder(self) -> None:
        """Kill the process of a holder, which Ray then starts again."""
        decision = self.decisions()[-1]
        holders = set(decision.spares) - decision.contributors
        self._killed = next(member.name for member in decision.members if member.peer_id in holders)
        _participant(self.owner, self._killed).kill()

    def kill_driver(self) -> None:
        """Kill the lab's driver, and wait until the run has trained on and `tessera status` misses it."""
        owner = self.owner
        (note,) = (owner.folder / ".local/state/tessera/runs").glob("*.json")
        psutil.Process(json.loads(note.read_text())["driver"]).kill()
        assert owner.process is not None
        owner.process.wait(HANGS_S)
        owner.process = None
        known = len(owner.steps(RUN))
        self.wait(lambda: len(owner.steps(RUN)) > known + 8, "steps without a driver")
        self.wait(lambda: "nobody can join with its public" in " ".join(owner.run("status").split()), "its warning")

    def replace_driver(self, away_s: float = 0.0) -> int:
        """Kill the lab's driver, and repeat its line once `tessera status` misses it. Return the steps that are lost.

        A step is lost if the run has trained it twice, or if the report lacks it.
        """
        owner = self.owner
        killed_at = time.monotonic()
        self.kill_driver()
        time.sleep(max(0.0, killed_at + away_s - time.monotonic()))
        printed = len(owner.said())
        owner.switch_on()
        self.wait(
            lambda: re.search(r"attaches to its participants[\s\S]*\nstep ", owner.said()[printed:]), "the new driver"
        )
        trained = {(line["era"], line["step"]) for line in owner.steps(RUN)}
        steps = {step for _, step in trained}
        return len(trained) - len(steps) + len(set(range(max(steps))) - steps)

    def pauses(self) -> list[str]:
        """Return the pauses since the first round. That a killed holder restarts without a quorum stops nobody."""
        return [
            event["detail"]
            for event in self._lines("events.jsonl")
            if event["kind"] == "paused" and event["time"] > self._opened_at and event["participant"] != self._killed
        ]

    def publish(self, port: int) -> str:
        """Serve the folder `shards` of the lab, and return its URL. A power cut ends that, too."""
        owner = self.owner
        printed = len(owner.said("server.txt"))
        arguments = [str(owner.folder / "shards"), owner.site.address, str(port)]
        owner.spawn(arguments, "server.txt", module="benchmarks.testbed.file_server")
        self.wait(lambda: "Running on" in owner.said("server.txt")[printed:], "the server of the shards")
        return f"http://{owner.site.address}:{port}"

    def steer(self, source: str) -> None:
        """Change the mix, begin the decay, and wait for the checkpoint that has both."""
        self.owner.run("set", RUN, f"data.mix=[{{source: stdlib, weight: 3}}, {{source: {source}}}]")
        said = self.owner.run("set", RUN, "optimizer.decay_start=now", "train.steps=+50000")
        step = int(re.findall(r"From step (\d+)", said)[0])

        def is_saved() -> bool:
            return any(int(one) > step for one in re.findall(r"checkpoint t\d+-c(\d+) is complete", self.owner.said()))

        self.wait(is_saved, "a checkpoint with the changes")

    def decisions(self) -> list[Decision]:
        """Return those of the lab's present start."""
        (path,) = self.owner.folder.glob(f"*/{RUN}/decisions.jsonl")
        return [one.decision for one in Ledger(path.parent)]

    def finish(self, members: Sequence[Friend]) -> None:
        """Bring the last step near, and wait until the run has finished for the lab and for these strangers."""
        self.owner.run("set", RUN, "train.steps=+8")
        processes = [one.process for one in (self.owner, *members) if one.process is not None]
        if codes := [code for process in processes if (code := process.wait(HANGS_S))]:
            outputs = "\n".join(f"--- {one.name}\n{one.said()[-3000:]}" for one in (self.owner, *members))
            raise RuntimeError(f"Commands have ended with {codes}.\n{outputs}")

    def verified_rows(self, stranger: Friend) -> tuple[int, int]:
        """Return the rows of the leaderboard that a stranger can prove, and all rows."""
        said = stranger.run("verify", str(self.owner.folder / "page"), "--all", "--json", "--line", self.line)
        checked = json.loads(said[said.index("{") :])
        return checked["rows_verified"], len(checked["rows"])


def steps_lost_by_steering(decisions: Sequence[Decision]) -> int:
    """Return the steps that the run has given up from the owner's first change on."""
    steered = [pair for pair in pairwise(decisions) if any(one.signature for one in pair[1].changes)]
    if not steered:
        raise RuntimeError("No decision has a change.")
    return sum(max(0, before.step - after.step) for before, after in steered)


class Lab(Friend):
    """A founder whose commands are jobs of a Ray cluster."""

    def __init__(self, site: SiteConfig, folder: Path, temp: str) -> None:
        variables = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": os.urandom(32).hex(), "PYTHONUNBUFFERED": "1"}
        super().__init__(site, folder, temp, private_environment(folder) | variables)
        (folder / "job").mkdir()
        shutil.copy(RUN_CONFIGS / "open_small.yaml", folder / "job")

    def _ray(self, output: str, *arguments: str, module: str = "ray.scripts.scripts") -> subprocess.Popen[bytes]:
        command = inside(self.site.namespace, "-m", module, *arguments)
        with (self.folder / output).open("ab") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            self._started.append(subprocess.Popen(command, cwd=self.folder, env=self._environment, **streams))  # type: ignore[call-overload]
        return self._started[-1]

    def start_ray(self, story: Story) -> None:
        """Connect the machine, and start its cluster."""
        subprocess.run(["ip", "-n", self.site.edge, "link", "set", "wan", "up"], check=True)
        (self.folder / "ray.txt").unlink(missing_ok=True)
        options = "--node-ip-address=127.0.0.1", f"--object-store-memory={128 << 20}", "--disable-usage-stats"
        self.process = self._ray("ray.txt", "start", "--head", "--block", *options)
        story.wait(lambda: "Ray runtime started" in self.said("ray.txt"), "the lab's cluster")

    def submit(self, *command: str) -> subprocess.Popen[bytes]:
        """Submit a `tessera` command, and follow its log."""
        where = "--address", "http://127.0.0.1:8265", "--working-dir", "job"
        job = "python", "-m", "orchestrator", *command
        self.process = self._ray("output.txt", *where, "--", *job, module="orchestrator.run.cluster.follow_job")
        return self.process


def settings_in(home: Path) -> list[str]:
    """Return `SETTINGS` with absolute paths."""
    return [re.sub(r"=(store|page|outputs)$", lambda found: f"={home / found[1]}", one) for one in SETTINGS]


@contextlib.contextmanager
def _machines(folder: Path) -> Iterator[tuple[Lab, list[Friend]]]:
    uplinks = {"lab": 100, "Slow": 2, "Ada": 20, "Bo": 20, "Cheat": 20, "Di": 20}
    sites = [
        SiteConfig(name, f"tso{os.getpid()}-{n}", f"198.51.100.{n + 1}", up, 100, 8, nat=PORT_RESTRICTED * bool(n))
        for n, (name, up) in enumerate(uplinks.items())
    ]
    altered = {"PYTHONPATH": f"{Path(__file__).with_name('cheating_client')}{os.pathsep}{ROOT}"}
    with lab(*sites), contextlib.ExitStack() as stack:
        temps = [stack.enter_context(tempfile.TemporaryDirectory(prefix="tm-", dir="/tmp")) for _ in sites]
        owner = Lab(sites[0], folder / "lab", temps[0])
        strangers = [
            Friend(site, folder / site.name, temp, altered if site.name == "Cheat" else FLAKY)
            for site, temp in zip(sites[1:], temps[1:], strict=True)
        ]
        for one in (owner, *strangers):
            stack.callback(one.cut_power)
        yield owner, strangers


def play(folder: Path) -> dict[str, float]:
    """Return the figures of a journey whose machines have their files in this folder."""
    with _machines(folder) as (owner, (slow, ada, bo, cheat, di)):
        story = Story(owner)
        owner.start_ray(story)
        shards = str(owner.folder / "shards")
        if owner.submit("tokenize", str(ROOT / "docs" / "howto"), shards).wait(HANGS_S):
            raise RuntimeError(f"Tokenising has failed:\n{owner.said()}")
        train = ["train", "--config", "open_small.yaml", *settings_in(owner.folder), PACE, "mesh.profile=wan"]
        train += [f"mesh.listen={owner.site.address}", "public.max_contributors=3"]
        owner.submit(*train)
        story.open()
        for one in (slow, ada, bo):
            story.come(one)
        story.await_refusal(slow)
        story.wait(lambda: story.has_joined(ada) and story.has_joined(bo), "two honest contributors")
        story.come(cheat)
        story.wait(lambda: cheat.has_said("Joining run"), "the cheat's ticket")
        story.come(di)
        story.wait(lambda: di.has_said("in the queue"), "a place in the queue")
        story.await_refusal(cheat)
        story.wait(lambda: story.has_joined(di), "the one who has queued")
        story.give_nan(ada)
        story.kill_holder()
        with story.frozen(bo):
            story.steer(story.publish(SHARDS_PORT))
        story.await_work(ada)
        story.await_work(bo)
        pauses = story.pauses()
        decisions = story.decisions()
        owner.cut_power()
        owner.start_ray(story)
        story.publish(SHARDS_PORT)
        owner.submit(*train)
        story.wait(lambda: all(story.has_joined(one, 2) for one in (ada, bo, di)), "their return")
        story.finish([ada, bo, di])
        repeated = sum(one.commands - 1 for one in story.strangers)
        proven, rows = story.verified_rows(ada)
        removed = cheat.has_said("has sent wrong work") and len(decisions[-1].convicted)
        return {
            "commands_repeated_by_contributors": repeated,
            "admitted": sum(map(story.has_joined, story.strangers)),
            "refused_as_too_slow": sum(one.has_said("it needs an uplink") for one in story.strangers),
            "cheats_removed": int(removed),
            "pauses": len(pauses),
            "leaderboard_rows": rows,
            "leaderboard_rows_verified": proven,
            "steps_lost_by_steering": steps_lost_by_steering(decisions),
        }


def figures() -> dict[str, float]:
    """Return the figures of `bench open --only journey`."""
    if why := unavailable(nat=True):
        raise SystemExit(f"The journey {why}.")
    began = busy_s()
    with tempfile.TemporaryDirectory(prefix="tessera-open-") as folder:
        return play(Path(folder)) | {"core_minutes": (busy_s() - began) / 60}


def busy_s() -> float:
    """Return the processor time of this whole machine, since killed processes report none."""
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system)
