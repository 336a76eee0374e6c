"""Makes the samples of `train.objective=teach`.

`lesson.py` decides how often each row is seen. `question_noise.py` rewords the new questions, and
`similar_questions.py` asks them about other subjects.
"""

HOOK_MODULES = ("orchestrator.lessons.data_hooks",)
