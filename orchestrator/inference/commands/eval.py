"""`tessera eval` measures a model, and `tessera trustee grant` allows that for a sealed one."""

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
    add_checkpoint_choice,
)


def declare(commands: Commands) -> None:
    """Declare the commands."""
    command = commands.add(
        "eval",
        _eval,
        "Measure a model's loss on a file, or run tasks of lm-evaluation-harness.",
        "tessera eval outputs/checkpoints --file held-out.jsonl",
        "tessera eval --run club --tasks arc_easy,piqa --limit 200",
        group=Group.INFERENCE,
    )
    add_checkpoint_choice(command, "; or a model's folder or name on the Hub", optional=True)
    add = command.add_argument
    run = add("--run", nargs="?", const="", metavar="RUN", help="ask the stages of a run (default: the newest)")
    complete_with(run, complete_run)
    add("--address", default="", help=ADDRESS_HELP)
    add("--grant", default="", metavar="FILE", help="from `tessera trustee grant`, if the run's head is sealed")
    add("--file", action="append", default=[], help="texts or conversations, as data.source; may be repeated")
    add("--field", default="text", metavar="NAME", help="the field or column that has the text (default: text)")
    add("--tasks", action="append", default=[], metavar="A,B", help="tasks of lm-eval; they need the extra `eval`")
    add("--include-path", metavar="FOLDER", help="where your own tasks are")
    add("--num-fewshot", type=int, metavar="N", help="solved examples before each question (default: the task's)")
    add("--apply-chat-template", action="store_true", help="ask the questions of tasks as a chat")
    add("--limit", type=above_zero(int), metavar="N", help="only the first examples, conversations or windows")
    add(
        "--window",
        type=above_zero(int),
        metavar="N",
        help="tokens of context (default: 2,048 in plain text, else all)",
    )
    add("--no-base", action="store_true", help="leave the base model out")
    add("--report", default="", metavar="FOLDER", help="the report that gets the results (default: the run's)")
    add("--json", action="store_true", help="print JSON")
    add("--device", default="cpu", help="for a model in this process, such as cuda (default: cpu)")
    add("--dtype", choices=("fp32", "bf16"), default="fp32", help="bf16 needs half the memory")

    text = "Sign a file that allows a number of log-probabilities of a sealed model, such as for `tessera eval`."
    grant = commands.add_action("trustee grant", _grant, text, "tessera trustee grant club --tokens 100000")
    grant.add_argument("store", metavar="STORE", help="the checkpoints, or the name of a club")
    grant.add_argument("--tokens", required=True, type=above_zero(int), metavar="N", help="how many may be scored")
    grant.add_argument("--account", default="", metavar="NAME", help="the API key that may use it (default: none)")
    grant.add_argument("--commit", "--step", type=int, metavar="N", help="default: that which `serve` would take")
    grant.add_argument("--key", default="", metavar="KEY", help="default: yours in a club, or local ones")
    grant.add_argument("--file", default="scores.grant", metavar="FILE", help="default: scores.grant")


def _eval(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.inference.evaluation.runner import EvalOptions, run_evaluation

    return run_evaluation(typed_options(EvalOptions, options), console)


def _grant(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.inference.evaluation.grants import GrantOptions, sign_grant

    return sign_grant(typed_options(GrantOptions, options), console)
