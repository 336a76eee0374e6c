"""The `tessera` command: reads its arguments and runs one subcommand."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Sequence

from actors.interface.errors import problem
from orchestrator.cli.completion import complete
from orchestrator.cli.declaring import Handler
from orchestrator.cli.parser import argument_parser, parse_arguments
from orchestrator.cli.path_arguments import named_paths, replace_file_urls
from orchestrator.cli.shared_flags import part_permissions
from orchestrator.environment.arguments.pasted_ticket import packed_tickets, with_clean_ticket
from orchestrator.environment.arguments.secret_arguments import with_piped_tickets
from orchestrator.environment.output.standard_streams import standard_console
from sharding.packages import hide_torchao_warnings


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a subcommand and return its exit code. A user's mistake is one sentence on standard error, and code 2.

    Ctrl+C is code 130. An output that cannot be written changes no exit code.
    """
    if "_ARGCOMPLETE" in os.environ:  # set by a shell that asks for completions
        complete(argument_parser())
    hide_torchao_warnings()
    words = list(sys.argv[1:] if arguments is None else arguments)
    options = argparse.Namespace(paths=())
    with standard_console() as console:
        try:
            # A ticket is the secret line with which a machine joins a run. Repair a pasted one before parsing.
            if words[:3] == ["join", "tessera", "join"]:  # a whole command was pasted after a typed `tessera join`
                del words[1:3]
            if words[:1] in (["join"], ["doctor"]):
                words[1:] = with_clean_ticket(with_piped_tickets(words[1:]))
            elif words[:2] == ["slurm", "join"]:
                words[2:] = with_piped_tickets(with_clean_ticket(words[2:]))
            elif packed_tickets(" ".join(words)):  # any other error message would repeat the secret
                sys.stderr.write("tessera: A ticket is for `tessera join` or `tessera doctor` only.\n")
                return 2
            options = parse_arguments(words)
            options.command_line = shlex.join(["tessera", *words])
            replace_file_urls(options)
            handler: Handler = options.handler
            with part_permissions(options):
                return handler(options, console)
        except Exception as error:
            if (sentence := problem(error)) is None:  # a bug, not a user's mistake
                raise
            from actors.interface.tracebacks import part_traceback
            from orchestrator.config.job_files import with_upload_hint  # the config's modules would slow down --help

            if user_traceback := part_traceback(error):
                sys.stderr.write(f"{user_traceback}\n")
            sys.stderr.write(f"tessera: {with_upload_hint(sentence, error, named_paths(options))}\n")
            return 2
        except KeyboardInterrupt:
            return 130
