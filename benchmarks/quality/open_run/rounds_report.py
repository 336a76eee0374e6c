"""Runs the study of rounds as far as its trainings exist or may be trained, and shows it."""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import replace

from rich.console import Console
from rich.table import Table

from benchmarks.quality.open_run.recipes import (
    RECIPES,
    Measured,
    exact_soap_arm,
    measured,
    soap_arm,
    token_factor,
    tuned_control,
    tuned_recipe,
    variant_arms,
)
from benchmarks.quality.open_run.study import MissingError
from orchestrator.planning.trial.arms import Role
from orchestrator.planning.trial.results import Results, Trained
from orchestrator.planning.trial.scale import Scale
from orchestrator.planning.trial.tuning import Train


def rounds_figures(scale: Scale, train: Train, console: Console) -> dict[str, float]:
    """Print the table of the recipes, and return their token factors."""
    table = Table("eight replicas", "rate", "losses", "token factor", box=None, pad_edge=False)
    figures: dict[str, float] = {}
    try:
        control = measured(*tuned_control(scale, train), train)
        table.add_row("control", *_cells(control), "")
        for name, settings in RECIPES.items():
            recipe = measured(*tuned_recipe(name, settings, scale, train), train)
            factor = token_factor(scale, control, recipe)
            table.add_row(name, *_cells(recipe), str(factor or "not judged"))
            if factor is not None:
                figures |= {name: factor.value, f"{name}_low": factor.low, f"{name}_high": factor.high}
    except MissingError as error:
        sys.stderr.write(f"The study of rounds still lacks the training '{error}'.\n")
    console.print(table, "", highlight=False)
    return figures


def variant_figures(scale: Scale, train: Train, console: Console) -> dict[str, float]:
    """Print the variants that exist or may be trained, and return the token factor of SOAP."""
    table = Table("variant of the released recipe", "losses", "token factor", box=None, pad_edge=False)
    figures: dict[str, float] = {}
    with suppress(MissingError):
        control = measured(*tuned_control(scale, train), train)
        released = measured(*tuned_recipe("released", RECIPES["token_factor_released"], scale, train), train)
        first, second = control.by_seed
        first_seed = Results(scale, [first, replace(second, role=Role.RESEEDED), control.tuning.best])
        table.add_row("released", _loss(released.by_seed[0]), str(first_seed.token_factor(released.by_seed[0])))
        for arm in variant_arms(scale, released.tuning):
            with suppress(MissingError):
                trained = train(arm)
                table.add_row(arm.label, _loss(trained), str(first_seed.token_factor(trained) or "not judged"))
        soap = measured(soap_arm(scale), released.tuning, train)
        factor = token_factor(scale, control, soap)
        table.add_row("SOAP with one basis", ", ".join(map(_loss, soap.by_seed)), str(factor or "not judged"))
        if factor is not None:
            figures["token_factor_soap"] = factor.value
        exact = train(exact_soap_arm(scale, soap.tuning))
        table.add_row("SOAP with exact averages", _loss(exact), str(first_seed.token_factor(exact) or "not judged"))
    console.print(table, "", highlight=False)
    return figures


def _cells(found: Measured) -> tuple[str, str]:
    edge = ", at the edge of its search" if found.tuning.is_at_edge else ""
    return f"{found.tuning.changes['lr']:.2g}{edge}", ", ".join(map(_loss, found.by_seed))


def _loss(trained: Trained) -> str:
    return "diverged" if trained.loss is None else f"{trained.loss:.3f}"
