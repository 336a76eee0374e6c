"""What an owner does to an open run with a command, and the hooks of the core's commands."""
