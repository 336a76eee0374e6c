"""Benchmarks. They print figures and check no thresholds.

scripts/bench pipeline [--json PATH] [--repeats N] [section.key=value ...] [--only CONTENDER ...]
scripts/bench membership [--nodes N] [--kill K] [--simulate] [--json PATH] [--repeats N]
scripts/bench elastic [--steps N] [--json PATH], or with --grid, --partitions, --kills MINUTES, --memory FAILURES
scripts/bench nodes [--only PART ...] [--folder FOLDER] [--stored] [--costs] [--trace FILE ...] [--plot FILE]
scripts/bench cluster [--only FIGURE ...] [--tiny] [--logs FOLDER] [--repeats N] [--json PATH]
scripts/bench scale [--participants N ...] [--steps N] [--json PATH]
scripts/bench checkpoint [--json PATH]
scripts/bench state [--only saves|passes] [--tree FOLDER] [--repeats N] [--json PATH]
scripts/bench cheating [--only cost|cheats|honest|local] [--repeats N] [--share SHARE] [--json PATH]
scripts/bench data [--mbytes N] [--only SHAPE ...] [--tokenizer NAME] [--json PATH]
scripts/bench plan [--json PATH] [--only TEXT] [--no-runs]
scripts/bench open [--only predicted|messages|virtual|sockets|journey|rough|faulty] [--json PATH]
scripts/bench labs [--only predicted|buses] [--json PATH]
scripts/bench wan [--virtual] [--only FIGURE ...] [--set section.key=value ...] [--json PATH]
scripts/bench links [--only near far home relayed proxied] [--tree FOLDER] [--repeats N] [--json PATH]
scripts/bench hostile [--only flood|dials|memory|proofs|mutations] [--json PATH]
scripts/bench homes [--run | --large] [--mbytes N] [--json PATH] [--repeats N]
scripts/bench codecs [--short | --search] [--codec NAME] [--stored] [--json PATH]
scripts/bench averaging [--only scratch|finetuning|loopback] [--set averaging.key=value ...] [--json PATH]
scripts/bench averaging --replicas [--candidate NAME] [--set section.key=value ...] [--json PATH]
scripts/bench quality [--full] [--only TRAINING ...] [--minutes N] [--folder FOLDER] [--stored] [--json PATH]
scripts/bench drift [--codec NAME] [--json PATH]
scripts/bench finetune [--only FIGURE ...] [--repeats N] [--json PATH]
scripts/bench large [--only FIGURE ...] [--repeats N] [--json PATH]
scripts/bench preference [--only FIGURE ...] [--set section.key=value ...] [--json PATH]
scripts/bench families [--only FIGURE ...] [--family TYPE ...] [--table PAGE] [--repeats N] [--json PATH]
scripts/bench experts [--only speed|balance] [--device cuda] [--plot FILE] [--repeats N] [--json PATH]
scripts/bench serve [--only FIGURE ...] [--repeats N] [--json PATH]
scripts/bench tickets [--json PATH] [section.key=value ...]
scripts/bench club [--only versions feedback] [--corrections N] [--output FOLDER] [--json PATH]
scripts/bench members [--output FOLDER] [--json PATH]
scripts/bench idle [--only member contributor] [--seconds N] [--json PATH]
scripts/bench live [--set section.key=value ...] [--repeats N] [--json PATH]
scripts/bench months [--seeds N] [--first K] [--jobs J] [--plant FAULT] [--json PATH]
scripts/bench years [--members N] [--versions N N] [--json PATH]
scripts/bench weeks [--only versions documents leaks] [--versions N] [--facts FILE] [--control] [--json PATH]
scripts/bench soak [--steps N] [--output FOLDER] [--json PATH]
scripts/bench commands [--only PART|COMMAND ...] [--tree FOLDER] [--repeats N] [--json PATH]
scripts/bench local [--only peers|memory|devices|FIGURE ...] [--repeats N] [--json PATH]
scripts/bench ranks [--only counts|speed] [--tokens N] [--device cuda] [--repeats N] [--json PATH]
scripts/bench gpu [--only CASE ...] [--tiny] [--no-peers] [--kernels N] [--set section.key=value ...] [--json PATH]
scripts/bench card [--only counts recompilations speed] [--documents TOKENS ...] [--repeats N] [--json PATH]
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks import checkpoint, club, corpus, elastic, idle, live_source, members, months, tickets, years
from benchmarks.averaging import command as averaging
from benchmarks.card import command as card
from benchmarks.cheating import command as cheating
from benchmarks.cluster import command as cluster
from benchmarks.codecs import command as codecs
from benchmarks.commands import command as commands
from benchmarks.devices import between_ranks
from benchmarks.drift import command as drift
from benchmarks.experts import command as experts
from benchmarks.families import command as families
from benchmarks.finetune import command as finetune
from benchmarks.gpu import command as gpu
from benchmarks.homes import links as homes
from benchmarks.hostile import measure as hostile
from benchmarks.labs import command as labs
from benchmarks.large import command as large
from benchmarks.links import command as links
from benchmarks.local import command as local
from benchmarks.membership import processes
from benchmarks.nodes import command as nodes
from benchmarks.open import command as open_run
from benchmarks.pipeline import command as pipeline
from benchmarks.plan import command as plan
from benchmarks.preference import command as preference
from benchmarks.quality import command as quality
from benchmarks.scale import command as scale
from benchmarks.serve import command as serve
from benchmarks.soak import command as soak
from benchmarks.state import command as state
from benchmarks.wan import command as wan
from benchmarks.weeks import command as weeks
from orchestrator.run.local.local_cluster import worker_python_path
from sharding.pretrained.hub_client import limit_timeouts

BENCHMARKS = {
    "pipeline": pipeline,
    "membership": processes,
    "elastic": elastic,
    "nodes": nodes,
    "cluster": cluster,
    "scale": scale,
    "checkpoint": checkpoint,
    "state": state,
    "cheating": cheating,
    "data": corpus,
    "plan": plan,
    "open": open_run,
    "labs": labs,
    "wan": wan,
    "links": links,
    "codecs": codecs,
    "averaging": averaging,
    "quality": quality,
    "drift": drift,
    "finetune": finetune,
    "large": large,
    "preference": preference,
    "families": families,
    "experts": experts,
    "serve": serve,
    "hostile": hostile,
    "homes": homes,
    "local": local,
    "ranks": between_ranks,
    "gpu": gpu,
    "card": card,
    "tickets": tickets,
    "club": club,
    "members": members,
    "idle": idle,
    "live": live_source,
    "months": months,
    "years": years,
    "weeks": weeks,
    "soak": soak,
    "commands": commands,
}
"""Modules with the functions `options` and `run`."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a benchmark, print a table and write the figures."""
    limit_timeouts()  # the peers of some benchmarks download models by themselves
    parser = argparse.ArgumentParser(prog="scripts/bench", description="Run a benchmark and print its figures.")
    names = parser.add_subparsers(dest="name", required=True)
    parsers = {name: names.add_parser(name) for name in BENCHMARKS}
    for command in parsers.values():
        command.add_argument("--json", metavar="FILE", help="write the figures to this file")
        command.add_argument("--repeats", type=int, default=3, metavar="N", help="number of repetitions")
    for name, benchmark in BENCHMARKS.items():
        benchmark.options(parsers[name])
    options = parser.parse_args(arguments)
    os.environ["PYTHONPATH"] = worker_python_path()  # the processes of a benchmark find this package in any folder
    figures = BENCHMARKS[options.name].run(options)
    table = Table("figure", "value", title=f"bench {options.name} ({os.cpu_count()} cores)")
    for figure, value in figures.items():
        small = 0 < abs(value) < 0.001
        table.add_row(figure, f"{value:.1e}" if small else f"{value:.3f}" if value < 100 else f"{value:,.0f}")
    Console().print(table)
    if options.json:
        Path(options.json).write_text(json.dumps({"figures": figures}, indent=1) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
