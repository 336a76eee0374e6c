"""What a member does to her club with a command: the work behind `commands/`, and the hooks of the core's commands."""
