"""Turns a plan into text and JSON. The planner computes figures, and never imports this folder.

output.py     prints a plan, and the progress while it is made
terminal.py   the tables, the picture of one step, and the order of all parts
sentences.py  the limits, reasons, notes and settings, which the terminal and the JSON share
labs.py       the first lines for several labs
open_run.py   the first lines for a lab with contributors
plan_json.py  the fields of `--json`
"""
