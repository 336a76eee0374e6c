"""The `tessera` command.

The modules `commands_*` declare the subcommands by topic, each with its arguments beside its handler. Every start
imports them, also for `--help`. So a handler imports the module that does the work only when it is called. That also
keeps Ray from being imported before its token is set.
"""
