"""For each front end, a module whose ``train(job)`` is the user's script: the stock one, or with ``job.is_ported`` its port."""

BATCH = 8
WIDTH = 8
EPOCHS = 3
STEPS = 30
SAVE_EVERY = 6
BEST_STEP = 18
HOOK_STEP = 2
CURRICULUM_STEP = 3
WINDOW = 5
STOP_IN_TIME = 8
STOP_WITHOUT_TIME = 17
"""The inner steps in which a job with ``windows`` is stopped. Only the first stop leaves time to finish the window."""
VARIANTS = ("none",)
"""The values of the trait ``variant``."""
