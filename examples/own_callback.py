"""A custom callback: stops a run at a target loss. Run it with `python own_callback.py [section.key=value ...]`."""

import sys

import tessera


class StopAtLoss(tessera.Callback):
    """Prints steps and warnings, and stops the run once its loss is low enough."""

    def __init__(self, target: float = 4.5) -> None:
        self.target = target

    def on_step(self, step: tessera.Step) -> None:
        """Take a committed step."""
        print(f"step {step.number}: loss {step.loss:.3f}")
        if step.loss < self.target:
            raise tessera.StopRun

    def on_event(self, event: tessera.Event) -> None:
        """Take an event, such as a participant that has failed."""
        if event.severity in ("warning", "error"):
            print(event.detail)


CONFIG = {
    "model": {"num_layers": 2},
    "train": {"steps": 1000},
    "layout": {"stages": 2, "replicas": 1, "max_model_share": 0.6},
}

if __name__ == "__main__":
    result = tessera.simulate(CONFIG, sys.argv[1:], callbacks=[StopAtLoss()])
    print(f"The run has {result.outcome} after {len(result.steps)} steps. Its model is in {result.checkpoint}")
