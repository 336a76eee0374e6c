"""The data of `train.objective=teach`.

A *lesson* has three sets of rows: new ones to learn, earlier ones to keep, and ordinary conversations on which the
model is to stay close to its base. An extension makes their samples, `plan.py` describes them, and `scores.py` judges
the result.

The answers of ordinary conversations are never learned. They only provide the positions at which the model is compared
with its base.
"""
