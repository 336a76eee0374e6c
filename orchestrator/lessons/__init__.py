"""Fine-tuning with `train.objective=teach`.

A *lesson* has three sets of rows: new ones to learn, earlier ones to keep, and ordinary conversations on which the
model is to stay close to its base. The answers of ordinary conversations are never learned. They only provide the
positions at which the model is compared with its base.

    lesson_rules.py       decides whether a run can teach; `lesson_lines.py` describes its lesson at the start
    lesson_tokens.py      opens the sources as microbatches; `rows.py` divides them into rows
    lesson.py             decides how often each row is seen
    question_noise.py     rewords the new questions
    similar_questions.py  asks them about other subjects
    scores.py             judges the result
"""

HOOK_MODULES = (
    "orchestrator.lessons.lesson_rules",
    "orchestrator.lessons.lesson_tokens",
    "orchestrator.lessons.scores",
)
