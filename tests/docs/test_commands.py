"""Every command line in README.md and the guides works.

The lines of a page are run one after the other in a folder with the project's files, as a reader would. Training is
replaced: a run reads its settings and data, claims its folders, writes small checkpoints, and starts no Ray.
"""

from __future__ import annotations

import argparse
import contextlib
import shlex
import shutil
import subprocess
import time
from pathlib import Path

import click
import pytest
from rich.console import Console

from checkpoint.catalog import checkpoint_ids
from checkpoint.format.names import CheckpointId
from checkpoint.retention import RetentionPolicy, clean_up
from checkpoint.storage.store import Store
from orchestrator.artifacts.export.places import find_checkpoint
from orchestrator.cli.main import main
from orchestrator.cli.parser import parse_arguments
from orchestrator.config.run_config import RunConfig
from orchestrator.inference.serving.served_config import served_config
from orchestrator.run import driver
from orchestrator.run.reference import driver as reference_driver
from tessera.registry import in_this_process
from tests.checkpoint.support.small_checkpoint import save
from tests.docs.pages import GUIDES, REFERENCE, ROOT, blocks, examples, tessera_arguments, write_texts
from tests.orchestrator.artifacts.export.runs import base_model
from tests.port_project import write_project

NEED_THE_HUB = ("finetune.yaml", "club.yaml")
OTHER_PROGRAMS = ("aws", "curl", "docker", "kubectl", "launchctl", "pip", "pytest", "sbatch", "srun", "systemctl")
FOLDERS = ("cluster_configs", "docs", "scripts")


def train(self: driver.Driver, config: RunConfig, *_: object) -> int:
    """Write the checkpoints of a run instead of training."""
    settings = config.checkpoint
    self.telemetry.detach()
    is_saved_by_other_site = config.site.is_invited and checkpoint_ids(Store.open(settings.url))
    if settings.url and not is_saved_by_other_site:
        store = Store.open(settings.url)
        first = settings.first_commit // settings.interval + 1
        regular = range(first * settings.interval, config.train.steps, settings.interval)
        for commit in (*regular, config.train.steps):
            save(store, CheckpointId(settings.first_timeline, commit))
            clean_up(store, RetentionPolicy(settings.keep_last), time.time())
    return 0


def find_model(options: argparse.Namespace, console: Console) -> int:
    """Find the checkpoint that a command would use. These small ones have no model."""
    find_checkpoint(options.checkpoints, options.commit)
    return 0


@pytest.fixture(scope="module")
def cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Tokenised corpora, for all pages."""
    return tmp_path_factory.mktemp("cache")


@pytest.fixture
def reader(tmp_path: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The place of a user who follows a page: a folder with the project's files."""
    for name in FOLDERS:
        (tmp_path / name).symlink_to(ROOT / name)
    write_texts(tmp_path / "texts")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(driver.Driver, "run", train)
    monkeypatch.setattr(reference_driver, "run_reference", lambda *_, **__: None)
    monkeypatch.setattr("orchestrator.cli.commands.export._export", find_model)
    monkeypatch.setattr("orchestrator.inference.terminal.generate.generate_here", find_model)


def run(command: str) -> None:
    """Run a command line."""
    arguments = tessera_arguments(command)
    if arguments is None:
        subprocess.run(["bash", "-c", command], check=True, stdin=subprocess.DEVNULL)
    else:
        assert main(arguments) == 0


def parse(command: str) -> None:
    """Check a command line that is not run: its options, its settings, and the files of the project that it names."""
    words = shlex.split(command)
    for word in words:
        assert not word.startswith(tuple(f"{name}/" for name in FOLDERS)) or Path(word).exists(), f"{word} is missing"
    arguments = tessera_arguments(command)
    if arguments is not None:
        options = parse_arguments(arguments)
        if options.command == "init":  # the next lines use its files
            assert main(arguments) == 0
        elif isinstance(getattr(options, "config", None), str) and options.config.endswith(NEED_THE_HUB):
            assert Path(options.config).exists()
        elif options.command == "serve":  # its model is on the Hub, or of a real training
            served_config(base_model("qwen2.5", num_hidden_layers=8), None, options.set)
        elif hasattr(options, "dry_run") and options.command != "contribute":  # that one needs a club's tokenizer
            assert main([*arguments, "--dry-run"]) == 0
    elif words[0] == "scripts/with-ray":
        parse(shlex.join(words[1:]))
    elif words[0] == "echo":
        parse(command.partition("|")[2].strip())
    elif words[0] == "ray":
        parse_ray(words[1:])
    elif words[0] in ("source", "export", "mkdir"):
        subprocess.run(["bash", "-n", "-c", command], check=True)
    else:
        assert Path(words[0]).exists() or words[0] in OTHER_PROGRAMS, f"what is {words[0]}?"


def parse_ray(arguments: list[str]) -> None:
    """Check a command line of Ray with Ray's parser."""
    from ray.scripts.scripts import cli

    command, name = cli, "ray"
    while isinstance(command, click.Group):
        name, *arguments = arguments
        command = command.commands[name]
    command.make_context(name, arguments)
    if "--" in arguments:
        parse(shlex.join(arguments[arguments.index("--") + 1 :]))


@pytest.mark.slow
@pytest.mark.usefixtures("reader")
@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.name)
def test_every_command_line_works(page: Path, capfd: pytest.CaptureFixture[str]) -> None:
    if page.name == "port.md":
        write_project(Path())
    count = 0
    for block in blocks(page):
        if block.file:
            Path(block.file).write_text(block.text)
        if block.language == "python" and not block.reason and page.name != "README.md":  # test_readme.py runs those
            exec(block.text, {"__name__": __name__})
        for command in block.commands:
            try:
                with in_this_process() if block.reason else contextlib.nullcontext():  # as if the parts were installed
                    (parse if block.reason else run)(command)
            except (AssertionError, SystemExit, subprocess.CalledProcessError, click.ClickException) as error:
                pytest.fail(f"{command}\n{error}\n{capfd.readouterr().err[-2000:]}", pytrace=False)
            count += 1
    assert count or page.name in ("troubleshooting.md", "ray_libraries.md", "reinforcement.md", "upgrade.md")


@pytest.mark.usefixtures("reader")
@pytest.mark.slow
def test_the_examples_of_the_other_pages_have_valid_options_and_settings() -> None:
    shutil.copy(ROOT / "cluster_configs" / "runs" / "quickstart.yaml", "run.yaml")
    found = [command for page in REFERENCE for command in examples(page)]
    assert len(found) > 5
    for command in found:
        parse(command)
