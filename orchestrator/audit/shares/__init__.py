"""`tessera shares`: each contributor's share of a model, by the signed records of all its runs.

Training counts over all resumes that led to the model. A step that was rolled back and trained again counts only once.
Each served token counts in exactly one statement, also if its record arrives late.
"""
