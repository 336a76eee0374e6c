"""The commands that watch, stop or repair a run that is under way."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.completion import complete_run, complete_with
from orchestrator.cli.declaring import ADDRESS_HELP, OWNER_HELP, RUN_HELP, Subcommands, add_command


def add_commands(commands: Subcommands) -> None:
    """Declare the commands of this module."""
    _add_status(commands)
    _add_stop_and_leave(commands)
    _add_remove_voters(commands)
    _add_pardon(commands)
    _add_set(commands)


def _add_status(commands: Subcommands) -> None:
    status = add_command(
        commands,
        "status",
        _status,
        "Show a run's progress and participants.",
        "tessera status",
        "tessera status 1217-093000-otter --watch",
        "tessera status https://lab.example/open-8b",
    )
    run_help = f"{RUN_HELP}; or the URL of a public page, with exit code 1 if that run is not healthy"
    complete_with(status.add_argument("run", nargs="?", default="", help=run_help), complete_run)
    status.add_argument("--address", default="", help=ADDRESS_HELP)
    status.add_argument("--via", default="", metavar="NAME", help="ask this participant (default: the first to answer)")
    status.add_argument("--verbose", action="store_true", help="in a club: also show connections, speeds and events")
    status.add_argument("--json", action="store_true", help="print JSON; with --watch, one line per second")
    status.add_argument("--watch", action="store_true", help="update every second until Ctrl+C or the end of the run")


def _status(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.status import show_status

    return show_status(
        options.run,
        options.address,
        via=options.via,
        as_json=options.json,
        watch=options.watch,
        verbose=options.verbose,
        console=console,
    )


def _add_stop_and_leave(commands: Subcommands) -> None:
    stop = add_command(
        commands,
        "stop",
        _stop,
        "Stop a run, even if the process that started it has died. If it saves checkpoints, it tries to write one.",
        "tessera stop 1217-093000-otter",
    )
    complete_with(stop.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    stop.add_argument("--address", default="", help=ADDRESS_HELP)
    leave = add_command(
        commands,
        "leave",
        _leave,
        "Ask participants to finish their work and leave a run.",
        "tessera leave 1217-093000-otter amber-bear",
        "tessera leave club --for-good",
    )
    complete_with(leave.add_argument("run", help="run id"), complete_run)
    leave.add_argument("names", nargs="*", metavar="NAME", help="participant on this Ray cluster")
    leave.add_argument(
        "--for-good", action="store_true", help="leave a club: hand over your stage, your copies and your trustee key"
    )
    leave.add_argument("--address", default="", help=ADDRESS_HELP)
    leave.set_defaults(finish_parsing=_take_names)


def _take_names(options: argparse.Namespace, rest: list[str]) -> list[str]:
    options.names += [argument for argument in rest if not argument.startswith("-")]  # they came after an option
    if bool(options.names) == options.for_good:
        raise argparse.ArgumentTypeError("leave needs either a NAME, or --for-good")
    return [argument for argument in rest if argument.startswith("-")]


def _stop(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.stop import stop_run

    return stop_run(options.run, options.address, console)


def _leave(options: argparse.Namespace, console: Console) -> int:
    if options.for_good:
        from orchestrator.club.people.leaving import leave_for_good

        leave_for_good(options.run, console.print)
        return 0
    from orchestrator.run.operate.stop import leave_run

    return leave_run(options.run, options.names, options.address, console)


def _add_remove_voters(commands: Subcommands) -> None:
    remove = add_command(
        commands,
        "remove-voters",
        _remove_voters,
        "Remove permanently lost voters so that a run without a quorum can continue (run owner only).",
        "tessera remove-voters 1217-093000-otter amber-bear calm-crane",
        "tessera remove-voters 1217-093000-otter --after 2m",
    )
    complete_with(remove.add_argument("run", help="run id"), complete_run)
    remove.add_argument("names", nargs="*", metavar="NAME", help="lost voter (default: only list the lost voters)")
    remove.add_argument(
        "--after",
        metavar="2m",
        help="keep watching, and remove all lost voters whenever the run has had no quorum for this long",
    )
    remove.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    remove.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    remove.add_argument("--address", default="", help=ADDRESS_HELP)


def _remove_voters(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.remove_voters import remove_voters, watch_voters

    voters = (options.run, options.address, options.names)
    if options.after is None:
        return remove_voters(*voters, options.owner, assume_yes=options.yes, console=console)
    return watch_voters(*voters, options.after, options.owner, assume_yes=options.yes, console=console)


def _add_pardon(commands: Subcommands) -> None:
    summary = "Let a member that was removed for wrong work take part again (run owner only)."
    pardon = add_command(commands, "pardon", _pardon, summary, "tessera pardon club Ada")
    complete_with(pardon.add_argument("run", help="run id"), complete_run)
    pardon.add_argument("name", help="the member, as `tessera status` names it")
    pardon.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    pardon.add_argument("--address", default="", help=ADDRESS_HELP)


def _pardon(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.pardon import pardon

    return pardon(options.run, options.name, options.address, options.owner, console)


def _add_set(commands: Subcommands) -> None:
    change = add_command(
        commands,
        "set",
        _set,
        "Change a next-token run as it trains, such as its learning rate, batch or end (club trustees must agree).",
        "tessera set my-run optimizer.lr=1e-4 train.num_microbatches=64",
        "tessera set my-run optimizer.decay_start=now train.steps=+2000",
        "tessera set my-run 'data.mix=[{source: /data/web, weight: 3}, {source: /data/code}]'",
    )
    complete_with(change.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    change.add_argument("set", nargs="*", metavar="section.key=value", help="new values; without any, list the changes")
    change.add_argument("--yes", action="store_true", help="do not ask before a large jump")
    change.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    change.add_argument("--address", default="", help=ADDRESS_HELP)


def _set(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.set_settings import set_settings

    return set_settings(options.run, options.set, options.address, options.owner, console, asks=not options.yes)
