"""`tessera contribute` offers data for a club's next versions, and `tessera write` lets a model write some."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.completion import (
    complete_run,
    complete_with,
)
from orchestrator.cli.declaring import Commands, Group, typed_options
from orchestrator.cli.shared_flags import (
    ADDRESS_HELP,
    above_zero,
)


def declare(commands: Commands) -> None:
    """Declare the commands."""
    contribute = commands.add(
        "contribute",
        _contribute,
        "Offer a file for the next versions of your club's model, or list the offers, on which the host decides.",
        "tessera contribute garden.jsonl",
        "tessera contribute",
        "tessera contribute --accept k3vq-7mxa",
        group=Group.CLUBS,
    )
    choice = contribute.add_mutually_exclusive_group()
    choice.add_argument("file", nargs="?", default="", metavar="FILE", help="as data.source, up to 256 MB")
    choice.add_argument("--withdraw", default="", metavar="CODE", help="keep a file of yours out of later versions")
    choice.add_argument("--accept", default="", metavar="CODE", help="for the host: let the next versions learn a file")
    choice.add_argument("--decline", default="", metavar="CODE", help="for the host: let no later version learn it")
    contribute.add_argument(
        "--field", default="text", help="as data.field (default: text); from:NAME for the chat of a messenger"
    )
    contribute.add_argument("--encoding", default="", metavar="NAME", help="as data.encoding, such as cp1252")
    contribute.add_argument("--samples", type=above_zero(int), default=3, metavar="N", help="how many to show")
    contribute.add_argument("--dry-run", action="store_true", help="only check the file")
    contribute.add_argument("--club", default="", metavar="RUN", help="its run id, if this machine is in several")

    command = commands.add(
        "write",
        _write,
        "Let a model write questions on a document, or rewordings of corrections, as data for fine-tuning.",
        "tessera write handbook.pdf",
        "tessera write my-prompts.txt --prompts --model HuggingFaceTB/SmolLM2-135M-Instruct",
        group=Group.CLUBS,
    )
    add = command.add_argument
    add("file", metavar="FILE", help="a document or conversations, as data.source")
    add("--output", default="", metavar="FILE", help="the new file (default: beside FILE, as *.model-written.jsonl)")
    add("--field", default="text", metavar="NAME", help="the field or column that has the text (default: text)")
    add("--prompts", action="store_true", help="each line is a prompt: write the answers, for data.ordinary")
    writer = command.add_mutually_exclusive_group()
    run = writer.add_argument("--run", default="", help="whose stages write, and see the text (default: the newest)")
    complete_with(run, complete_run)
    writer.add_argument("--model", default="", help="a folder or a name on the Hub, which writes in this process")
    add("--address", default="", help=ADDRESS_HELP)
    add("--device", default="cpu", help="for --model, such as cuda (default: cpu)")


def _contribute(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.contributing import ContributeOptions, contribute

    return contribute(typed_options(ContributeOptions, options), console)


def _write(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.writing.writer import WriteOptions, write_examples

    return write_examples(typed_options(WriteOptions, options), console)
