"""`tessera init`, `tessera config` and `tessera completion` help to set up a run and a shell."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from rich.console import Console

from orchestrator.cli.completion import (
    SHELLS,
    complete_setting,
    complete_with,
    shell_script,
)
from orchestrator.cli.declaring import Commands, Group


def declare(commands: Commands) -> None:
    """Declare the commands."""
    init = commands.add(
        "init",
        _init,
        "Write run configs to start from into a folder.",
        "tessera init",
        "tessera init .",
        group=Group.PREPARATION,
    )
    init.add_argument(
        "folder", nargs="?", default="my-runs", metavar="FOLDER", help="default: my-runs; no file is ever replaced"
    )

    config = commands.add(
        "config",
        _config,
        "Explain the settings of a run: default, allowed values and meaning.",
        "tessera config",
        "tessera config train",
        "tessera config optimizer.lr",
        group=Group.PREPARATION,
    )
    key = config.add_argument("key", nargs="?", default="", metavar="KEY", help="setting or section (default: all)")
    complete_with(key, complete_setting)
    config.add_argument("--markdown", action="store_true", help="print all settings as a page of documentation")

    completion = commands.add(
        "completion",
        _completion,
        "Print the script that completes commands, settings and run ids in a shell.",
        "tessera completion bash > ~/.local/share/bash-completion/completions/tessera",
        'tessera completion zsh > "${fpath[1]}/_tessera"',
        "tessera completion fish > ~/.config/fish/completions/tessera.fish",
        group=Group.PREPARATION,
    )
    completion.add_argument("shell", choices=SHELLS, help="the shell")


def _init(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.config.job_files import check_outside_job
    from orchestrator.environment.installation.run_configs import BATCH_SCRIPT, next_commands, write_run_configs

    folder = Path(options.folder)
    check_outside_job("FOLDER", folder)
    write_run_configs(folder)
    lines = [f"{use}:\n  {command}" for use, command in next_commands(folder)]
    first = f"The run configs are in {folder}/. Below, my-texts/ stands for a folder with your texts.\n"
    last = f"\nOn a cluster with Slurm, submit {folder / BATCH_SCRIPT.name}. Its first lines show how."
    console.print("\n".join([first, *lines, last]))
    return 0


def _config(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.config.explanation import explained, markdown_page

    sys.stdout.write(markdown_page() if options.markdown else explained(options.key))
    return 0


def _completion(options: argparse.Namespace, console: Console) -> int:
    sys.stdout.write(shell_script(options.shell))
    return 0
