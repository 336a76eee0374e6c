"""What the planner adds to the core's commands."""
