"""Arguments and help texts of every subcommand."""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Sequence
from typing import TypeAlias

from orchestrator.cli.completion import SHELLS, complete_assignment, complete_run, complete_setting, complete_with
from orchestrator.cli.overview import OverviewFormatter, grouped_help
from orchestrator.cli.sampling_flags import add_sampling_flags
from orchestrator.installation.versions import version_line

Subcommands: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"

DESCRIPTION = "Train a language model across machines with ordinary network connections. No machine holds all of it."
EPILOG = """examples:
  tessera init                                       write configs into my-runs/
  tessera host --config my-runs/club.yaml            fine-tune with friends
  tessera simulate --config my-runs/quickstart.yaml  try it on this machine
  tessera status --watch                             follow the newest run
  tessera config train                               explain these settings

`tessera COMMAND --help` explains a command and shows an example."""
OWNER_HELP = "folder with the owner's key (default: where the run created it)"
RUN_HELP = "run id (default: the newest run)"
LAN_HELP = "in a club: open your page and your API to the other devices at home, which need a key"
ADDRESS_HELP = "address of the run's Ray cluster (default: found by the run id)"


def argument_parser() -> argparse.ArgumentParser:
    """Return the parser of the whole command line."""
    parser = argparse.ArgumentParser(
        prog="tessera",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=OverviewFormatter,
    )
    parser.add_argument("--version", action="version", version=version_line(), help="print versions and exit")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    _add_init(commands)
    _add_config(commands)
    _add_host(commands)
    _add_versions(commands)
    _add_contribute(commands)
    _add_backup_and_restore(commands)
    _add_relay(commands)
    _add_training_commands(commands)
    _add_data(commands)
    _add_tokenize(commands)
    _add_plan(commands)
    _add_invite(commands)
    _add_ticket_and_join(commands)
    _add_owner_commands(commands)
    _add_doctor(commands)
    _add_status(commands)
    _add_stop_and_leave(commands)
    _add_remove_voters(commands)
    _add_upgrade(commands)
    _add_pardon(commands)
    _add_checkpoints(commands)
    _add_trustee(commands)
    _add_export(commands)
    _add_generate(commands)
    _add_chat(commands)
    _add_eval(commands)
    _add_serve(commands)
    _add_keys(commands)
    _add_verify(commands)
    _add_shares(commands)
    _add_completion(commands)
    parser.description = grouped_help(parser)
    return parser


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. Exits with code 2 if it is wrong.

    Unlike argparse, this accepts settings before, between and after options.
    """
    parser = argument_parser()
    options, rest = parser.parse_known_args(arguments)
    if options.command == "join":  # the pieces of a ticket that has lost its beginning are a secret, too
        rest = [re.sub(r"^(-[\w-]{5})[\w-]{20,}$", r"\1...", argument) for argument in rest]
    if "set" in options:
        options.set = [*options.set, *(argument for argument in rest if not argument.startswith("-"))]
        rest = [argument for argument in rest if argument.startswith("-")]
        if any("=" in argument for argument in rest):
            parser.error(f"{rest[0]} is no option. Write settings without hyphens: {rest[0].lstrip('-')}")
    if options.command == "keys" and not options.name and len(rest) == 1 and not rest[0].startswith("-"):
        options.name = rest.pop()  # it has come after an option
    if options.command == "generate" and options.run is None and (options.checkpoints is None or options.address):
        parser.error("generate needs CHECKPOINTS, or --run with its --address")
    if options.command == "export" and not options.folder:
        if len(rest) == 1 and not rest[0].startswith("-"):
            options.folder = rest.pop()  # it has come after an option
        elif not options.withdraw:
            parser.error("export needs a FOLDER")
    if options.command == "leave":
        options.names += [argument for argument in rest if not argument.startswith("-")]  # they came after an option
        rest = [argument for argument in rest if argument.startswith("-")]
        if bool(options.names) == options.for_good:
            parser.error("leave needs either a NAME, or --for-good")
    if rest:
        parser.error(f"unrecognized arguments: {' '.join(rest)}")
    return options


def _add(commands: Subcommands, name: str, text: str, *examples: str) -> argparse.ArgumentParser:
    """Add a subcommand whose help is `text`, one sentence, and examples."""
    return commands.add_parser(
        name,
        allow_abbrev=False,  # `join` finds its options by their whole names when it starts itself again
        help=text[0].lower() + text[1:].rstrip("."),
        description=text,
        epilog="\n  ".join([f"example{'s' * (len(examples) > 1)}:", *examples]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )


class _OneOrMore(argparse.Action):
    """Stores a text, or a list of them if the option is repeated."""

    def __call__(self, parser: object, options: argparse.Namespace, value: object, name: object = None) -> None:
        before = getattr(options, self.dest)
        earlier = [before] if isinstance(before, str) else before
        setattr(options, self.dest, [*earlier, value] if earlier else value)


def _add_config_arguments(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--config",
        action=_OneOrMore,
        metavar="FILE",
        help="YAML file with settings; a further one overrides it. `tessera init` writes some",
    )
    command.add_argument("--dry-run", action="store_true", help="print the resolved settings and exit")
    settings = command.add_argument(
        "set",
        nargs="*",
        metavar="section.key=value",
        help="settings that override the file; `tessera config` explains them",
    )
    complete_with(settings, complete_assignment)


def _add_init(commands: Subcommands) -> None:
    init = _add(commands, "init", "Write run configs to start from into a folder.", "tessera init", "tessera init .")
    init.add_argument(
        "folder", nargs="?", default="my-runs", metavar="FOLDER", help="default: my-runs; no file is ever replaced"
    )


def _add_config(commands: Subcommands) -> None:
    config = _add(
        commands,
        "config",
        "Explain the settings of a run: default, allowed values and meaning.",
        "tessera config",
        "tessera config train",
        "tessera config optimizer.lr",
    )
    key = config.add_argument("key", nargs="?", default="", metavar="KEY", help="setting or section (default: all)")
    complete_with(key, complete_setting)
    config.add_argument("--markdown", action="store_true", help="print all settings as a page of documentation")


def _add_host(commands: Subcommands) -> None:
    host = _add(
        commands,
        "host",
        "Train a model with friends, and then serve it. This machine holds one part; the others come with tickets.",
        "tessera host --config my-runs/club.yaml --name Olga --expect 3 --address olga.example.org",
        "tessera host --config my-runs/club.yaml --continue data.source=more.jsonl train.steps=60",
        "tessera host --config my-runs/club.yaml --config mine.yaml --service",
    )
    _add_config_arguments(host)
    host.add_argument("--name", default="", help="your name, as the others and the records show it (default: host)")
    host.add_argument(
        "--expect",
        type=int,
        default=0,
        metavar="N",
        help="wait for N people, you included (default: start as soon as the machines cover the model)",
    )
    host.add_argument(
        "--relay", default="", metavar="HOST[:PORT]", help="if you cannot open a port: the machine with `tessera relay`"
    )
    host.add_argument("--port", type=int, default=0, help="the one TCP port that friends connect to (default: 7470)")
    host.add_argument(
        "--address",
        default="",
        metavar="HOST[:PORT]",
        help="name or address at which friends reach that port (default: this machine's address)",
    )
    host.add_argument(
        "--continue",
        dest="continues",
        action="store_true",
        help="train the next version with these settings and data, unless the newest one has them",
    )
    host.add_argument(
        "--from",
        dest="start",
        type=int,
        default=0,
        metavar="VERSION",
        help="train on from this version (default: the one that answers)",
    )
    host.add_argument("--serve", dest="serves", type=int, default=0, metavar="VERSION", help="let this version answer")
    host.add_argument(
        "--abandon", dest="abandons", action="store_true", help="give up the version that is being trained"
    )
    host.add_argument(
        "--take-over", action="store_true", help="as a member, become the host once the trustees or the host agree"
    )
    host.add_argument(
        "--service", action="store_true", help="print a systemd or launchd file that hosts after each start"
    )
    host.add_argument("--lan", action="store_true", help=LAN_HELP)
    host.add_argument("--verbose", action="store_true", help="print every event as each participant reports it")


def _add_versions(commands: Subcommands) -> None:
    text = "List the versions of a club's model, with their data and their validation losses."
    versions = _add(commands, "versions", text, "tessera versions", "tessera versions club --json")
    complete_with(versions.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    versions.add_argument("--json", action="store_true", help="print JSON")


def _add_contribute(commands: Subcommands) -> None:
    contribute = _add(
        commands,
        "contribute",
        "Offer a file for the next versions of your club's model, or list the offers and decide on them.",
        "tessera contribute garden.jsonl",
        "tessera contribute",
        "tessera contribute --accept k3vq-7mxa",
    )
    choice = contribute.add_mutually_exclusive_group()
    choice.add_argument("file", nargs="?", default="", metavar="FILE", help="as data.source, up to 256 MB")
    choice.add_argument("--withdraw", default="", metavar="CODE", help="keep a file of yours out of later versions")
    choice.add_argument("--accept", default="", metavar="CODE", help="for the host: let the next versions learn a file")
    choice.add_argument("--decline", default="", metavar="CODE", help="for the host: let no later version learn it")
    contribute.add_argument("--field", default="text", help="as data.field (default: text)")
    contribute.add_argument("--samples", type=_above_zero(int), default=3, metavar="N", help="how many to show")
    contribute.add_argument("--dry-run", action="store_true", help="only check the file")
    contribute.add_argument("--club", default="", metavar="RUN", help="its run id, if this machine is in several")


def _add_version_choice(command: argparse.ArgumentParser, default: str) -> None:
    command.add_argument(
        "--version", type=_above_zero(int), default=0, metavar="N", help=f"of a club's model (default: {default})"
    )


def _add_backup_and_restore(commands: Subcommands) -> None:
    for name, text in (
        ("backup", "Write your keys, and all that this machine has of its clubs, into one file."),
        ("restore", "Bring a backup back, on this machine or on another one. It replaces nothing that is here."),
    ):
        command = _add(commands, name, text, f"tessera {name} /media/usb/club.backup")
        command.add_argument("file", metavar="FILE", help="the backup")


def _add_relay(commands: Subcommands) -> None:
    def rate(text: str) -> float:
        if not (mbps := float(_mbit(text))) >= 0:
            raise ValueError(text)
        return mbps

    relay = _add(
        commands,
        "relay",
        "Lend a port of this machine to a club, whose members then meet there, also while the host is off.",
        "tessera relay KEY --up 100mbit",
    )
    relay.add_argument("key", metavar="KEY", help="the host's public key, as `tessera host --relay` prints it")
    relay.add_argument("--port", type=int, default=7470, help="the TCP port for host and friends (default: 7470)")
    relay.add_argument("--listen", default="", metavar="HOST", help="listen at this address only (default: at all)")
    relay.add_argument("--up", type=rate, default=0.0, metavar="100mbit", help="upload at most")


def _add_training_commands(commands: Subcommands) -> None:
    simulate = _add(
        commands,
        "simulate",
        "Train on this machine with several participants and emulated network links.",
        "tessera simulate --config my-runs/quickstart.yaml",
        "tessera simulate --config my-runs/quickstart.yaml train.steps=20 'data.source=/my/texts/*.txt'",
        "tessera simulate --config my-runs/quickstart.yaml 'faults=[kill leader at step 5]'",
        "tessera simulate --config my-runs/quickstart.yaml --dry-run",
    )
    _add_config_arguments(simulate)
    simulate.add_argument(
        "--trace", metavar="FILE", help="replay machines that join and fail, from lines `milliseconds,add|remove,node`"
    )
    simulate.add_argument(
        "--trace-speed", type=float, default=1.0, metavar="FACTOR", help="replay the trace FACTOR times as fast"
    )
    train = _add(
        commands,
        "train",
        "Train on an existing Ray cluster.",
        "tessera train --config my-runs/cluster.yaml ray.address=auto",
    )
    _add_config_arguments(train)
    for command in (simulate, train):
        command.add_argument("--verbose", action="store_true", help="print every event as each participant reports it")
    reference = _add(
        commands,
        "reference",
        "Run the same training in one process, for comparison.",
        "tessera reference --config my-runs/quickstart.yaml",
    )
    _add_config_arguments(reference)
    reference.add_argument(
        "--routes",
        default="",
        metavar="FOLDER",
        help="with local steps: follow the routes and rounds of the run with this output folder "
        "(default: microbatches go to the replicas in turn, to the same one in every stage)",
    )


def _add_serve(commands: Subcommands) -> None:
    serve = _add(
        commands,
        "serve",
        "Answer requests with a model whose stages are spread over participants, without training.",
        "tessera serve outputs/1217-093000-otter",
        "tessera serve HuggingFaceTB/SmolLM2-135M-Instruct layout.replicas=2",
        "tessera serve s3://bucket/checkpoints ray.address=auto",
    )
    serve.add_argument(
        "source",
        nargs="?",
        default="",
        metavar="SOURCE",
        help="a run's output folder, its checkpoints, or a pretrained model (default: those of the config)",
    )
    _add_config_arguments(serve)
    serve.add_argument(
        "--commit", type=int, metavar="N", help="of the checkpoint (default: the best one, or else the newest)"
    )
    serve.add_argument("--base", default="", metavar="MODEL", help="where a fine-tuning's pretrained model is now")
    serve.add_argument("--verbose", action="store_true", help="print every event as each participant reports it")


def _add_data(commands: Subcommands) -> None:
    data = _add(
        commands,
        "data",
        "Show samples as the model gets them, with the tokens that it learns marked.",
        "tessera data --config finetune.yaml data.source=chats.jsonl",
    )
    _add_config_arguments(data)
    data.add_argument("--samples", type=_above_zero(int), default=3, metavar="N", help="how many to show (default: 3)")
    data.add_argument("--validation", action="store_true", help="show held-out samples")
    data.add_argument("--json", action="store_true", help="print a line of JSON for each sample, with its token ids")


def _add_tokenize(commands: Subcommands) -> None:
    tokenize = _add(
        commands,
        "tokenize",
        "Write a corpus as shards of token ids, of which each participant reads only what it uses.",
        "tessera tokenize texts shards data.tokenizer=gpt2",
        "tessera tokenize 's3://bucket/texts/*.jsonl.zst' s3://bucket/shards data.tokenizer=bpe data.vocab_size=32768",
    )
    tokenize.add_argument("source", metavar="SOURCE", help="texts or conversations, as data.source")
    tokenize.add_argument("url", metavar="URL", help="new folder or fsspec URL; the same again continues")
    _add_config_arguments(tokenize)


def _add_plan(commands: Subcommands) -> None:
    plan = _add(
        commands,
        "plan",
        "Predict the speed of a run, and find the best layout for its participants.",
        "tessera plan --config my-runs/quickstart.yaml",
        "tessera plan --config run.yaml --participants participants.yaml --tokens 1e9",
    )
    _add_config_arguments(plan)
    plan.add_argument(
        "--participants",
        default="",
        metavar="FILE",
        help="YAML file with the participants' speeds and connections (default: those that the config emulates)",
    )
    plan.add_argument("--tokens", type=float, default=0.0, metavar="N", help="tokens to train (default: as configured)")
    plan.add_argument("--json", action="store_true", help="print JSON")


def _add_invite(commands: Subcommands) -> None:
    invite = _add(
        commands,
        "invite",
        "Create the keys, certificates and member list for a run across several sites.",
        "tessera invite --config run.yaml --out invitation --address 203.0.113.5:7000 --address 198.51.100.7:7000",
    )
    _add_config_arguments(invite)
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


def _add_ticket_and_join(commands: Subcommands) -> None:
    ticket = _add(
        commands,
        "ticket",
        "Print a command with which one more participant joins a run (owner or delegate).",
        "tessera ticket --name Ada",
        "tessera ticket 1217-093000-otter",
    )
    complete_with(ticket.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    ticket.add_argument("--name", default="", help="of the person who gets it (default: a made-up name)")
    ticket.add_argument("--days", type=int, default=90, metavar="N", help="how long it is valid unless it is renewed")
    ticket.add_argument(
        "--machines", type=int, default=1, metavar="N", help="print N tickets with one share of the model together"
    )
    ticket.add_argument(
        "--source", default="", metavar="URL", help="also print a line that installs Tessera from this git URL or wheel"
    )
    ticket.add_argument(
        "--renew", action="store_true", help="for the club's machine with this --name, whose ticket has ended"
    )
    ticket.add_argument("--site", default="", metavar="NAME", help="count it for the share of this site (owner only)")
    ticket.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    ticket.add_argument("--delegate", default="", metavar="FOLDER", help="what `tessera delegate` has written")
    ticket.add_argument("--address", default="", help=ADDRESS_HELP)
    join = _add(
        commands,
        "join",
        "Join a run, with a ticket from the run's owner.",
        "tessera join tessera1-...",
        "tessera join tessera1-... --background --hours 22-7 --up 10mbit",
        "tessera join tessera1-... local.device=cuda mesh.listen=0.0.0.0:7000 mesh.advertise=203.0.113.5:7000",
    )
    join.add_argument("ticket", metavar="TICKET", help="what `tessera ticket` has printed")
    settings = join.add_argument("set", nargs="*", metavar="section.key=value", help="settings of this machine")
    complete_with(settings, complete_assignment)
    join.add_argument("--address", default="", metavar="HOST:PORT", help="where the run is, if it has moved")
    join.add_argument("--up", type=_mbit, metavar="10mbit", help="upload at most")
    join.add_argument("--gb-per-day", metavar="GB", help="pause until midnight after sending this much")
    join.add_argument("--hours", metavar="22-7", help="work only in these hours of the day")
    join.add_argument("--gpu-share", metavar="0.5", help="part of the time in which the GPU or processor is used")
    join.add_argument("--allow-block", default="", metavar="NAME", help="run this installed block without a question")
    join.add_argument("--lan", action="store_true", help=LAN_HELP)
    join.add_argument("--verbose", action="store_true", help="print every event as each participant reports it")
    join.add_argument("--background", action="store_true", help="go on without this terminal")
    join.add_argument(
        "--service", action="store_true", help="print a systemd or launchd file that joins after each start"
    )
    for name, text in (
        ("pause", "Let this machine finish its work, and wait."),
        ("resume", "Let this machine work again after `tessera pause`. To continue a training, repeat its command."),
    ):
        command = _add(commands, name, text, f"tessera {name}")
        command.add_argument(
            "run", nargs="?", default="", help="run id (default: all runs that this machine has joined)"
        )


def _mbit(text: str) -> str:
    """Return the Mbit/s of a rate such as 10mbit, 10Mbps or 1 Gbit/s. Any other text is refused later, MB/s too."""
    rate = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*([kmgKMG])(?:(?i:bits?(?:/s)?)|b(?:ps|/s))\s*", text)
    return f"{float(rate[1]) * 1000.0 ** ('kmg'.index(rate[2].lower()) - 1):g}" if rate else text


def _add_owner_commands(commands: Subcommands) -> None:
    revoke = _add(
        commands,
        "revoke",
        "Remove participants from a run for good, or take back tickets that nobody has used yet (run owner only).",
        "tessera revoke 1217-093000-otter amber-bear",
    )
    complete_with(revoke.add_argument("run", help="run id"), complete_run)
    revoke.add_argument("names", nargs="+", metavar="NAME", help="of a participant, or of a delegate")
    renew = _add(commands, "renew", "Extend the tickets of all participants now (run owner only).", "tessera renew")
    complete_with(renew.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    delegate = _add(
        commands,
        "delegate",
        "Let another person print tickets (run owner only).",
        "tessera delegate 1217-093000-otter lab",
    )
    complete_with(delegate.add_argument("run", help="run id"), complete_run)
    delegate.add_argument("name", metavar="NAME", help="the names of that person's tickets begin with it")
    delegate.add_argument("--out", default="", metavar="FOLDER", help="new folder for the key (default: NAME)")
    delegate.add_argument(
        "--separate", action="store_true", help="give each of its tickets a share of the model, not all together"
    )
    for command in (revoke, renew, delegate):
        command.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    for command in (revoke, renew):
        command.add_argument("--address", default="", help=ADDRESS_HELP)


def _add_doctor(commands: Subcommands) -> None:
    doctor = _add(
        commands,
        "doctor",
        "Check whether this machine can take part in a run, and say what to mend.",
        "tessera doctor",
        "tessera doctor tessera1-...",
        "tessera doctor --device",
        "tessera doctor --reach 203.0.113.5:7000",
        "tessera doctor --config run.yaml mesh.invitation_dir=invitation mesh.participants=[ivory-wolf]",
    )
    _add_config_arguments(doctor)
    doctor.add_argument(
        "--reach",
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="participant to connect to; those of an invitation are tried in any case",
    )
    doctor.add_argument(
        "--device", action="store_true", help="compare the GPU with the CPU, and write a report to send in"
    )
    doctor.add_argument("--json", action="store_true", help="print JSON")


def _add_status(commands: Subcommands) -> None:
    status = _add(
        commands,
        "status",
        "Show a run's progress, participants and links.",
        "tessera status",
        "tessera status 1217-093000-otter --watch",
    )
    complete_with(status.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    status.add_argument("--address", default="", help=ADDRESS_HELP)
    status.add_argument("--via", default="", metavar="NAME", help="ask this participant (default: the first to answer)")
    status.add_argument("--verbose", action="store_true", help="in a club: also show connections, speeds and events")
    status.add_argument("--json", action="store_true", help="print JSON; with --watch, one line per second")
    status.add_argument("--watch", action="store_true", help="update every second until Ctrl+C or the end of the run")


def _add_stop_and_leave(commands: Subcommands) -> None:
    stop = _add(
        commands,
        "stop",
        "Stop a run with a last checkpoint, even if the process that started it has died.",
        "tessera stop 1217-093000-otter",
    )
    complete_with(stop.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    stop.add_argument("--address", default="", help=ADDRESS_HELP)
    leave = _add(
        commands,
        "leave",
        "Let participants finish their work and leave; the run continues.",
        "tessera leave 1217-093000-otter amber-bear",
        "tessera leave club --for-good",
    )
    complete_with(leave.add_argument("run", help="run id"), complete_run)
    leave.add_argument("names", nargs="*", metavar="NAME", help="participant on this Ray cluster")
    leave.add_argument(
        "--for-good", action="store_true", help="leave a club: hand over your stage, your copies and your trustee key"
    )
    leave.add_argument("--address", default="", help=ADDRESS_HELP)


def _add_remove_voters(commands: Subcommands) -> None:
    remove = _add(
        commands,
        "remove-voters",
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


def _add_upgrade(commands: Subcommands) -> None:
    upgrade = _add(
        commands,
        "upgrade",
        "Show who has a newer release, and raise the run's protocol level. It installs nothing.",
        "tessera upgrade club",
        "tessera upgrade club --raise",
    )
    complete_with(upgrade.add_argument("run", help="run id"), complete_run)
    upgrade.add_argument("--raise", dest="raises", action="store_true", help="go to the next level (run owner only)")
    upgrade.add_argument("--without-absent", action="store_true", help="do not wait for members who are away")
    upgrade.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    upgrade.add_argument("--address", default="", help=ADDRESS_HELP)


def _add_pardon(commands: Subcommands) -> None:
    summary = "Let a member that was removed for wrong work take part again (run owner only)."
    pardon = _add(commands, "pardon", summary, "tessera pardon club Ada")
    complete_with(pardon.add_argument("run", help="run id"), complete_run)
    pardon.add_argument("name", help="the member, as `tessera status` names it")
    pardon.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    pardon.add_argument("--address", default="", help=ADDRESS_HELP)


def _add_checkpoints(commands: Subcommands) -> None:
    checkpoints = _add(
        commands,
        "checkpoints",
        "List checkpoints and explain what is wrong with damaged ones.",
        "tessera checkpoints outputs/checkpoints --verify",
    )
    checkpoints.add_argument("url", help="folder, file:// or s3:// URL")
    checkpoints.add_argument("--verify", action="store_true", help="read every byte and compare it with its checksum")
    checkpoints.add_argument(
        "--rights", action="store_true", help="instead, try whether this machine's key can save, overwrite and delete"
    )
    checkpoints.add_argument("--json", action="store_true", help="print JSON")


def _add_checkpoint_choice(command: argparse.ArgumentParser, more: str = "", *, optional: bool = False) -> None:
    command.add_argument(
        "checkpoints",
        nargs="?" if optional else None,
        metavar="CHECKPOINTS",
        help=f"their folder or URL, one of them, or a run's output folder{more}",
    )
    command.add_argument(
        "--commit",
        "--step",
        type=int,
        metavar="N",
        help="the checkpoint of this step (default: the best one, or else the newest)",
    )
    _add_version_choice(command, "the one that answers")
    command.add_argument(
        "--base", default="", metavar="MODEL", help="where model.pretrained is now: a folder, or a name on the Hub"
    )


def _add_export(commands: Subcommands) -> None:
    export = _add(
        commands,
        "export",
        "Write a trained model as a folder that transformers loads.",
        "tessera export outputs/checkpoints my-model",
        "tessera export outputs/checkpoints my-adapter --adapter",
        "tessera export s3://bucket/run my-model --commit 500 --dtype bf16",
    )
    _add_checkpoint_choice(export)
    export.add_argument("folder", nargs="?", default="", metavar="FOLDER", help="new or empty folder")
    lora = export.add_mutually_exclusive_group()
    lora.add_argument("--merge", action="store_true", help="LoRA: add the adapter to the weights (default)")
    lora.add_argument("--adapter", action="store_true", help="LoRA: write only the adapter, for peft")
    export.add_argument(
        "--dtype",
        choices=("auto", "original", "fp32", "bf16", "fp16"),
        default="auto",
        help="type of the weights; original is the base model's (default: original if it loses nothing, else fp32)",
    )
    export.add_argument(
        "--shard-gb", type=_above_zero(float), default=2.0, metavar="GB", help="size of a file at most (default: 2)"
    )
    export.add_argument("--overwrite", action="store_true", help="replace the model in a folder that is not empty")
    sealed = export.add_argument_group("sealed checkpoints", "Their trustees consent with `tessera trustee approve`.")
    sealed.add_argument(
        "--wait", type=_above_zero(float), default=600.0, metavar="SECONDS", help="for approvals (default: 600)"
    )
    by_files = sealed.add_mutually_exclusive_group()
    by_files.add_argument("--withdraw", action="store_true", help="take back your open requests, and export nothing")
    by_files.add_argument("--request", default="", metavar="FILE", help="write the request to a file, and end")
    by_files.add_argument(
        "--approval", action="extend", nargs="+", default=[], metavar="FILE", help="files that trustees have sent back"
    )


def _add_trustee(commands: Subcommands) -> None:
    key_example = "tessera trustee key ada"
    run_example = "tessera trustee run ada s3://bucket/run --owner owner.tk1..."
    approve_example = "tessera trustee approve ada s3://bucket/run"
    text = "Act as one of the people whose keys together open sealed checkpoints."
    trustee = _add(commands, "trustee", text, key_example, run_example, approve_example)
    actions = trustee.add_subparsers(dest="action", required=True, metavar="ACTION")
    text = "Make a key unless it exists, and print its public key for checkpoint.trustees or --owner."
    key = _add(actions, "key", text, key_example, "tessera trustee key owner")
    text = "Give participants the key shares of their own layers for a resume or rollback, without asking."
    run = _add(actions, "run", text, run_example)
    text = "Show what waits for your consent, such as an export or a newcomer, and approve what you confirm."
    approve = _add(actions, "approve", text, approve_example, "tessera trustee approve ada export.request")
    approve.add_argument("key", nargs="?", default="", metavar="KEY", help="default: yours in each hosted training")
    text = "Write the requests of a waiting run to a file for trustees elsewhere, or bring their answers to it."
    ask = _add(
        actions, "ask", text, "tessera trustee ask sealed", "tessera trustee ask sealed --answers keys.ada.answers"
    )
    ask.add_argument("store", metavar="STORE", help="the checkpoints, or the name of a hosted training")
    ask.add_argument("--out", default="keys.request", metavar="FILE", help="default: keys.request")
    ask.add_argument("--answers", nargs="+", default=[], metavar="FILE", help="what `trustee run` has written")
    _add_grant(actions)
    _add_club_rules(actions, approve)
    for action in (key, run):
        action.add_argument("key", metavar="KEY", help="its name, or its folder with a slash; `owner` owns your runs")
    run.add_argument("stores", nargs="+", metavar="STORE", help="checkpoint.url of the run, or a file of `trustee ask`")
    run.add_argument(
        "--owner", action="append", default=[], metavar="PUBLIC_KEY", help="serve this owner's runs; may be repeated"
    )
    run.add_argument(
        "--max-share",
        type=float,
        default=0.0,
        metavar="SHARE",
        help="let one site get this share of the model without a question",
    )
    run.add_argument(
        "--allow-changes", action="store_true", help="let a resume have other trustees, threshold or --owner"
    )
    run.add_argument("--once", action="store_true", help="answer the requests that are there, and end")
    approve.add_argument(
        "source", nargs="?", default="", metavar="STORE|FILE", help="the checkpoints, or a file of `export --request`"
    )
    approve.add_argument("--request", default="", metavar="CODE", help="confirm this request without a question")
    approve.add_argument("--out", default="", metavar="FILE", help="for a file: where the approval is written")
    for action in (run, approve):
        action.add_argument("--allow-unproven", action="store_true", help="also for a manifest that no run names")


def _add_club_rules(actions: Subcommands, approve: argparse.ArgumentParser) -> None:
    approve.add_argument("--name", default="", help="with --stage and --request: admit this newcomer in advance")
    approve.add_argument("--stage", type=int, metavar="N", help="the stage that she may have")
    join = _add(actions, "join", "Ask the trustees of your club to make you one of them.", "tessera trustee join")
    text = "Ask the trustees of your club to remove a person who has left, or whose key is lost."
    remove = _add(actions, "remove", text, "tessera trustee remove Bo")
    remove.add_argument("name", metavar="NAME", help="of that person")
    text = "Ask the trustees of your club to change who admits newcomers."
    rule = _add(actions, "rule", text, "tessera trustee rule trustees")
    rule.add_argument("rule", choices=("trustees", "host"), help="as checkpoint.admission")
    for action in (approve, join, remove, rule):
        action.add_argument("--club", default="", metavar="RUN", help="its run id, if this machine is in several")


def _add_generate(commands: Subcommands) -> None:
    generate = _add(
        commands,
        "generate",
        "Let a trained or a pretrained model write text.",
        "tessera generate outputs/checkpoints --prompt 'Once upon a time'",
        "tessera generate outputs/checkpoints --prompt 'Who are you?' --temperature 0 --before",
        "tessera generate HuggingFaceTB/SmolLM2-135M-Instruct --prompt 'Who are you?' --system 'Answer briefly.'",
        "tessera generate --run 1217-093000-otter --prompt 'Who are you?'",
    )
    generate.add_argument("--prompt", default="", metavar="TEXT", help="text to continue, or a question; - reads stdin")
    form = generate.add_mutually_exclusive_group()
    form.add_argument("--chat", action="store_true", help="use the chat template (default if it has or learned one)")
    form.add_argument("--raw", action="store_true", help="continue the prompt as it is")
    _add_writer_choice(generate)


def _add_chat(commands: Subcommands) -> None:
    text = "Have a conversation with your club's model, a checkpoint or an export."
    _add_writer_choice(
        _add(commands, "chat", text, "tessera chat", "tessera chat --version 1", "tessera chat my-model")
    )


def _add_writer_choice(generate: argparse.ArgumentParser) -> None:
    _add_checkpoint_choice(generate, "; or a model's folder or name on the Hub", optional=True)
    run = generate.add_argument(
        "--run", nargs="?", const="", metavar="RUN", help="ask the stages of a run that answers (default: the newest)"
    )
    complete_with(run, complete_run)
    generate.add_argument("--address", default="", help=ADDRESS_HELP)
    generate.add_argument("--max-tokens", type=_above_zero(int), metavar="N", help="default: 256, within the context")
    add_sampling_flags(generate)
    generate.add_argument("--system", default="", metavar="TEXT", help="system message of the chat template")
    generate.add_argument("--before", action="store_true", help="use the pretrained model that the run started from")
    generate.add_argument("--device", default="cpu", help="torch's name, such as cuda (default: cpu)")
    generate.add_argument("--dtype", choices=("fp32", "bf16"), default="fp32", help="bf16 needs half the memory")
    generate.add_argument(
        "--frozen", choices=("model", "bf16", "int8", "nf4"), help="hold the weights so (default: as in the training)"
    )


def _add_grant(actions: Subcommands) -> None:
    text = "Sign a file that allows a number of log-probabilities of a sealed model, such as for `tessera eval`."
    grant = _add(actions, "grant", text, "tessera trustee grant club --tokens 100000")
    grant.add_argument("store", metavar="STORE", help="the checkpoints, or the name of a hosted training")
    grant.add_argument("--tokens", required=True, type=_above_zero(int), metavar="N", help="how many may be scored")
    grant.add_argument("--account", default="", metavar="NAME", help="the API key that may use it (default: none)")
    grant.add_argument("--commit", "--step", type=int, metavar="N", help="default: that which `serve` would take")
    grant.add_argument("--key", default="", metavar="KEY", help="default: yours in a hosted training, or local ones")
    grant.add_argument("--file", default="scores.grant", metavar="FILE", help="default: scores.grant")


def _add_eval(commands: Subcommands) -> None:
    command = _add(
        commands,
        "eval",
        "Measure a model's loss on a file, or run tasks of lm-evaluation-harness, beside its base model.",
        "tessera eval outputs/checkpoints --file held-out.jsonl",
        "tessera eval --run club --tasks arc_easy,piqa --limit 200",
    )
    _add_checkpoint_choice(command, "; or a model's folder or name on the Hub", optional=True)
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
    add("--limit", type=_above_zero(int), metavar="N", help="only the first examples, conversations or windows")
    add(
        "--window",
        type=_above_zero(int),
        metavar="N",
        help="tokens of context (default: 2,048 in plain text, else all)",
    )
    add("--no-base", action="store_true", help="leave the base model out")
    add("--report", default="", metavar="FOLDER", help="the report that gets the results (default: the run's)")
    add("--json", action="store_true", help="print JSON")
    add("--device", default="cpu", help="for a model in this process, such as cuda (default: cpu)")
    add("--dtype", choices=("fp32", "bf16"), default="fp32", help="bf16 needs half the memory")


def _above_zero(kind: Callable[[str], float]) -> Callable[[str], float]:
    """Return a reader of numbers of this kind."""

    def number(text: str) -> float:
        if not 0 < (value := kind(text)) < 1e15:
            raise argparse.ArgumentTypeError(f"{text} must be above 0 and below 1e15")
        return value

    return number


def _add_verify(commands: Subcommands) -> None:
    verify = _add(
        commands,
        "verify",
        "Check that a run and its report are what the participants have signed, and who has computed what.",
        "tessera verify outputs/1217-093000-otter",
        "tessera verify report.json --owner ca.pem",
    )
    complete_with(verify.add_argument("run", help="folder of the report, report.json, or run id"), complete_run)
    verify.add_argument(
        "--owner", default="", metavar="FILE", help="the run owner's certificate, ca.pem (default: accept any owner)"
    )
    _add_version_choice(verify, "the newest")
    verify.add_argument("--json", action="store_true", help="print JSON")


def _add_keys(commands: Subcommands) -> None:
    keys = _add(
        commands,
        "keys",
        "Make, list and revoke the API keys of the runs that you own.",
        "tessera keys new alice",
        "tessera keys list",
        "tessera keys revoke alice",
    )
    keys.add_argument("action", choices=("new", "list", "revoke"), help="what to do")
    keys.add_argument("name", nargs="?", default="", metavar="NAME", help="under which the key's tokens are counted")
    keys.add_argument("--file", default="", metavar="FILE", help="as serve.keys_file (default: one for all your runs)")
    keys.add_argument("--json", action="store_true", help="list them as JSON")
    run = keys.add_argument("--run", default="", metavar="RUN", help="then tell this run, whose driver has ended")
    complete_with(run, complete_run)
    keys.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    keys.add_argument("--address", default="", help=ADDRESS_HELP)


def _add_shares(commands: Subcommands) -> None:
    shares = _add(
        commands,
        "shares",
        "Show each person's contribution to training and serving, from signed records. It moves no money.",
        "tessera shares outputs/1217-093000-otter",
        "tessera shares outputs/1217-093000-otter --amount 1500 --payees payees.csv --csv",
    )
    runs = shares.add_argument(
        "runs",
        nargs="+",
        metavar="RUN",
        help="folder or id of any run of the model, or its checkpoints; then folders with its other runs, "
        "if they are not beside that one",
    )
    complete_with(runs, complete_run)
    shares.add_argument("--amount", metavar="1500.00", help="also divide this into payouts that add up to it")
    shares.add_argument("--decimals", type=int, metavar="N", help="of the payouts (default: the amount's, at least 2)")
    shares.add_argument("--payees", default="", metavar="FILE", help="CSV with the columns participant and payee")
    shares.add_argument("--save", default="", metavar="FILE", help="keep this statement in a new file, for --since")
    shares.add_argument("--since", default="", metavar="FILE", help="count only tokens served after that statement")
    _add_version_choice(shares, "the newest, with all that have led to it")
    shares.add_argument("--no-later", action="store_true", help="leave out runs that have trained on from RUN")
    form = shares.add_mutually_exclusive_group()
    for name in ("csv", "json"):
        form.add_argument(f"--{name}", dest="form", action="store_const", const=name, help=f"print {name.upper()}")
    shares.set_defaults(form="text")


def _add_completion(commands: Subcommands) -> None:
    completion = _add(
        commands,
        "completion",
        "Print the script that completes commands, settings and run ids in a shell.",
        "tessera completion bash > ~/.local/share/bash-completion/completions/tessera",
        'tessera completion zsh > "${fpath[1]}/_tessera"',
        "tessera completion fish > ~/.config/fish/completions/tessera.fish",
    )
    completion.add_argument("shell", choices=SHELLS, help="the shell")
