"""What a model with the settings of `open_3b.yaml` is worth: `scripts/bench quality --open`."""
