"""The open run's journey with 103 million parameters, a real tokenizer and the settings of `open_3b.yaml`.

A lab with holders trains under `ray job submit`. Two strangers come through its door, and a holder is killed. Then the
lab stops with a checkpoint, resumes with the strangers, and exports its model. All are real processes on processors.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import psutil
from huggingface_hub import hf_hub_download

from benchmarks.open import journey
from benchmarks.open.journey import RUN, Lab, Story
from benchmarks.open.predicted import SHIPPED
from benchmarks.testbed.netlab.club import Friend
from benchmarks.testbed.netlab.lab import ROOT, lab
from benchmarks.testbed.netlab.router import SiteConfig
from orchestrator.tickets.joining.clock import repeating

TOKENIZER = "HuggingFaceTB/SmolLM2-135M"
SIZE = (
    "model.hidden_size=768",
    "model.intermediate_size=2304",
    "model.num_layers=4",
    "model.vocab_size=49152",
    "layout.stages=2",
    "layout.layers_per_stage=[2,2]",
    "layout.max_model_share=0.6",
    "train.num_microbatches=6",
    "train.seq_len=64",
    "train.validation_microbatches=1",
    "public.min_tflops=0",
    "public.min_up_mbps=0",
)
WAIT_S = 900.0


@contextlib.contextmanager
def _machines(folder: Path) -> Iterator[tuple[Lab, list[Friend]]]:
    names = enumerate(("lab", "Ada", "Bo"))
    sites = [SiteConfig(name, f"tsr{os.getpid()}-{n}", f"198.51.100.{n + 1}", 1000, 1000, 2) for n, name in names]
    with lab(*sites), contextlib.ExitStack() as stack:
        temps = [stack.enter_context(tempfile.TemporaryDirectory(prefix="tm-", dir="/tmp")) for _ in sites]
        owner = Lab(sites[0], folder / "lab", temps[0])
        strangers = [Friend(site, folder / site.name, temp) for site, temp in zip(sites[1:], temps[1:], strict=True)]
        for machine in (owner, *strangers):
            stack.callback(machine.cut_power)
        yield owner, strangers


def _memory(machine: Friend) -> int:
    """Return the bytes of all its processes that the system could not drop."""
    total = 0
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if os.path.samefile(f"/proc/{process.pid}/ns/net", f"/run/netns/{machine.site.namespace}"):
                counts = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
                total += 1024 * sum(map(int, re.findall(r"Pss_(?:Anon|Shmem): +(\d+)", counts)))
    return total


def play(folder: Path) -> dict[str, float]:
    """Return the figures of a rehearsal whose machines have their files in this folder."""
    for name in ("tokenizer_config.json", "tokenizer.json"):
        tokenizer = hf_hub_download(TOKENIZER, name, local_dir=folder / "tokenizer")
    with _machines(folder) as (owner, strangers), patch.object(journey, "HANGS_S", WAIT_S):
        story = Story(owner)
        owner.start_ray(story)
        shutil.copy(SHIPPED, owner.folder / "job")
        store = owner.folder / "store"
        train = ["train", "--config", "open_3b.yaml", *SIZE, f"run_id={RUN}", f"mesh.listen={owner.site.address}"]
        train += [
            f"data.source={shutil.copytree(ROOT / 'docs' / 'howto', folder / 'text')}",
            f"data.tokenizer={tokenizer}",
        ]
        train += [f"checkpoint.url={store}", f"checkpoint.resume={store}", f"public.page={owner.folder / 'page'}"]
        train += [f"telemetry.output={owner.folder / 'outputs'}", "telemetry.wandb=disabled"]
        job = owner.submit(*train)
        story.open()
        peaks = [0]
        with repeating(lambda: peaks.append(_memory(strangers[0])), 3.0, "a stranger's memory"):
            for stranger in strangers:
                story.come(stranger)
            story.await_work(*strangers)
            story.kill_holder()
            story.await_work(*strangers)
            story.await_work(*strangers)
        states = sum(len(list(stranger.folder.rglob("*.state"))) for stranger in strangers)
        rounds = len(list(owner.folder.rglob("*.round")))
        owner.spawn(["stop", RUN], "stop.txt")
        job.wait(WAIT_S)
        job = owner.submit(*train)
        story.wait(lambda: all(story.has_joined(stranger, 2) for stranger in strangers), "their return")
        owner.spawn(["stop", RUN], "stop.txt")
        job.wait(WAIT_S)
        steps = [line["step"] for line in owner.steps(RUN)]
        owner.run("export", str(store), str(folder / "model"))
    return {
        "rehearsal_parameters": _loaded_parameters(folder / "model"),
        "rehearsal_steps": max(steps) + 1,
        "rehearsal_states_kept_by_homes": states,
        "rehearsal_rounds_stored_by_founders": rounds,
        "rehearsal_home_memory_gb": max(peaks) / 1e9,
    }


def _loaded_parameters(model: Path) -> int:
    from transformers import AutoModelForCausalLM

    return int(AutoModelForCausalLM.from_pretrained(model).num_parameters())
