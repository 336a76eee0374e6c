"""The `tessera` command.

Each command is a module in a folder `commands`, here or in an extension, with its flags, help, examples and handler.
`command_modules.py` lists those modules. Only they read a command's options: the code that
does the work takes typed arguments, and never imports a command.

Every start imports all of these modules, also for `--help` and for a shell's completion. So a handler imports what it
needs when it is called. That also keeps Ray from being imported before its token is set.
"""
