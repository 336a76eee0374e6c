"""The commands that read a run config, and train with it or examine it."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.declaring import Subcommands, above_zero, add_command, add_config_arguments


def add_commands(commands: Subcommands) -> None:
    """Declare the commands of this module."""
    _add_training_commands(commands)
    _add_data(commands)
    _add_trial(commands)
    _add_plan(commands)
    _add_invite(commands)
    _add_doctor(commands)
    _add_tokenize(commands)


def _add_training_commands(commands: Subcommands) -> None:
    simulate = add_command(
        commands,
        "simulate",
        _simulate,
        "Train on this machine with several participants, whose network links can be emulated.",
        "tessera simulate --config my-runs/quickstart.yaml",
        "tessera simulate --config my-runs/quickstart.yaml train.steps=20 'data.source=/my/texts/*.txt'",
        "tessera simulate --config my-runs/quickstart.yaml 'faults=[kill leader at step 5]'",
        "tessera simulate --config my-runs/quickstart.yaml --dry-run",
    )
    add_config_arguments(simulate)
    simulate.add_argument(
        "--trace", metavar="FILE", help="replay machines that join and fail, from lines `milliseconds,add|remove,node`"
    )
    simulate.add_argument(
        "--trace-speed", type=float, default=1.0, metavar="FACTOR", help="replay the trace FACTOR times as fast"
    )
    train = add_command(
        commands,
        "train",
        _train,
        "Train on an existing Ray cluster.",
        "tessera train --config my-runs/cluster.yaml ray.address=auto",
    )
    add_config_arguments(train)
    for command in (simulate, train):
        command.add_argument("--verbose", action="store_true", help="print every event as each participant reports it")
    reference = add_command(
        commands,
        "reference",
        _reference,
        "Train a run's model in one process, for comparison.",
        "tessera reference --config my-runs/quickstart.yaml",
    )
    add_config_arguments(reference)
    reference.add_argument(
        "--routes",
        default="",
        metavar="FOLDER",
        help="follow the routes, rounds and changed settings of the run with this output folder "
        "(default: microbatches go to the replicas in turn, to the same one in every stage)",
    )


def _simulate(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.cli.config_commands import simulate_command

    return simulate_command(options, console)


def _train(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.cli.config_commands import train_command

    return train_command(options, console)


def _reference(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.cli.config_commands import reference_command

    return reference_command(options, console)


def _add_data(commands: Subcommands) -> None:
    data = add_command(
        commands,
        "data",
        _data,
        "Show samples of a run's data, with the tokens that the model learns marked.",
        "tessera data --config finetune.yaml data.source=chats.jsonl",
    )
    add_config_arguments(data)
    data.add_argument("--samples", type=above_zero(int), default=3, metavar="N", help="how many to show (default: 3)")
    data.add_argument(
        "--preview", action="store_true", help="list the files and show some first documents, without tokenising"
    )
    data.add_argument("--validation", action="store_true", help="show held-out samples")
    data.add_argument("--json", action="store_true", help="print a line of JSON for each sample, with its token ids")


def _data(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.cli.config_commands import samples_command

    return samples_command(options, console)


def _add_trial(commands: Subcommands) -> None:
    trial = add_command(
        commands,
        "trial",
        _trial,
        "Train a run's settings at a small size, and compare what they learn with exact training.",
        "tessera trial --config my-runs/open_3b.yaml data.source=my-texts/ --minutes 60",
        "tessera trial --config my-runs/open_3b.yaml data.source=my-texts/ --candidate averaging.interval=16",
    )
    add_config_arguments(trial)
    number = above_zero(int)
    size = trial.add_mutually_exclusive_group()
    size.add_argument(
        "--minutes", type=above_zero(float), default=60.0, metavar="N", help="the time that it may take (default: 60)"
    )
    size.add_argument(
        "--width", type=number, default=0, metavar="N", help="the small model's width, however long it takes"
    )
    trial.add_argument(
        "--stages",
        type=number,
        default=0,
        metavar="N",
        help="its stages (default: as many of the run's as suit its width)",
    )
    trial.add_argument(
        "--replicas",
        type=number,
        default=0,
        metavar="N",
        help="the replicas of each stage (default: as many as the run has with its contributors)",
    )
    trial.add_argument(
        "--candidate",
        action="append",
        nargs="+",
        default=[],
        metavar="KEY=VALUE",
        help="also try these settings of the codec, the optimizer or the averaging; repeat it for each candidate",
    )
    trial.add_argument(
        "--frozen", action="store_true", help="check the trial itself, with a model whose early stages never learn"
    )
    trial.add_argument(
        "--out", default="", metavar="FOLDER", help="for its work and results (default: outputs/RUN-trial)"
    )


def _trial(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.cli.config_commands import trial_command

    return trial_command(options, console)


def _add_plan(commands: Subcommands) -> None:
    plan = add_command(
        commands,
        "plan",
        _plan,
        "Predict the speed of a run, and search for the best layout for its participants.",
        "tessera plan --config my-runs/quickstart.yaml",
        "tessera plan --config run.yaml --participants participants.yaml --tokens 1e9",
    )
    add_config_arguments(plan)
    plan.add_argument(
        "--participants",
        default="",
        metavar="FILE",
        help="YAML file with the participants' speeds and connections (default: those that the config emulates)",
    )
    plan.add_argument("--tokens", type=float, default=0.0, metavar="N", help="tokens to train (default: as configured)")
    plan.add_argument("--trial", default="", metavar="FOLDER", help="use the results of your `tessera trial`, not ours")
    plan.add_argument("--fastest", action="store_true", help="rank by tokens/s, and not by the time to a loss")
    plan.add_argument("--json", action="store_true", help="print JSON")


def _plan(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.cli.config_commands import plan_command

    return plan_command(options, console)


def _add_invite(commands: Subcommands) -> None:
    invite = add_command(
        commands,
        "invite",
        _invite,
        "Create the keys, certificates and member list for a run across several sites.",
        "tessera invite --config run.yaml --out invitation --address 203.0.113.5:7000 --address 198.51.100.7:7000",
    )
    add_config_arguments(invite)
    invite.add_argument("--out", required=True, metavar="FOLDER", help="folder to write")
    invite.add_argument(
        "--address",
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="to which others connect; one for each participant",
    )
    invite.add_argument(
        "--site",
        action="append",
        default=[],
        metavar="NAME",
        help="one for each address; a site has one share of the model (default: the addresses of one host are a site)",
    )


def _invite(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.cli.config_commands import invite_command

    return invite_command(options, console)


def _add_doctor(commands: Subcommands) -> None:
    doctor = add_command(
        commands,
        "doctor",
        _doctor,
        "Check whether this machine can take part in a run, and say what to fix.",
        "tessera doctor",
        "tessera doctor tessera1-...",
        "tessera doctor --device",
        "tessera doctor --reach 203.0.113.5:7000",
        "tessera doctor --config run.yaml mesh.invitation_dir=invitation mesh.participants=[ivory-wolf]",
    )
    add_config_arguments(doctor)
    doctor.add_argument(
        "--reach",
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="participant to connect to; with a ticket or an invitation, also measure the line to it (up to 4 GB)",
    )
    doctor.add_argument(
        "--device", action="store_true", help="compare the GPU with the CPU, and write a report to send in"
    )
    doctor.add_argument("--json", action="store_true", help="print JSON")


def _doctor(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.cli.config_commands import doctor_command

    return doctor_command(options, console)


def _add_tokenize(commands: Subcommands) -> None:
    tokenize = add_command(
        commands,
        "tokenize",
        _tokenize,
        "Write a corpus as shards of token ids, of which each participant reads only what it uses.",
        "tessera tokenize texts shards data.tokenizer=gpt2",
        "tessera tokenize web_text_document.bin shards data.tokenizer=gpt2",
        "tessera tokenize 's3://bucket/texts/*.jsonl.zst' s3://bucket/shards data.tokenizer=bpe data.vocab_size=32768",
        "tessera tokenize s3://bucket/texts s3://bucket/shards data.tokenizer=gpt2 ray.address=auto",
    )
    tokenize.add_argument("source", metavar="SOURCE", help="texts, conversations or token ids, as data.source")
    tokenize.add_argument("url", metavar="URL", help="new folder or fsspec URL; the same again continues")
    add_config_arguments(tokenize)


def _tokenize(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.tokenizing import tokenize_command

    return tokenize_command(options, console)
