"""The state machines that decide what a host and a guest do next. They have no socket, clock or disk."""
