"""What the settings of `open_8b.yaml` cost in loss: `scripts/bench quality --open`."""
