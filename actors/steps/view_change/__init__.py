"""Changes of the committed view and of stages: admission, moves, lost stages, rollback."""
