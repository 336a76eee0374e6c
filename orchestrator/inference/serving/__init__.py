"""What a program uses to ask a run for tokens."""
