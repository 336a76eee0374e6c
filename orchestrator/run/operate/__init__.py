"""What a user does to a run that is under way: watch, stop, change or join it, and admit or remove participants."""
