"""What a user does to a run that is under way: watch, stop or change it, and remove or pardon participants."""
