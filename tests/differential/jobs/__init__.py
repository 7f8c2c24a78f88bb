"""For each front end, a module whose ``train(job)`` is the user's script: the stock one, or with ``job.is_ported`` its port."""

BATCH = 8
WIDTH = 8
EPOCHS = 3
STEPS = 30
SAVE_EVERY = 6
VALIDATE_EVERY = 5
VALIDATED = -1
"""Precedes the samples in the report of a validation's batch."""
BEST_STEP = 18
HOOK_STEP = 2
CURRICULUM_STEP = 3
NAN_STEP = 3
LATE_STEP = 9
"""With ``idle_parameters``, the first step in which one layer has a gradient."""
IGNORED = -100
"""The label of a masked token."""
WINDOW = 5
STOP_IN_TIME = 8
STOP_WITHOUT_TIME = 17
"""The inner steps in which a job with ``windows`` is stopped. Only the first stop leaves time to finish the window."""
VARIANTS = ("none", "adaptive", "dropout", "counts", "gan", "guide", "guide_import")
"""The values of the trait ``variant``.

- "adaptive": The script has its own batch sampler, and warms up. A plain loop has a gradient scaler, and a framework a
  scheduler that follows an evaluation.
- "dropout": The model has dropout, and the dataset adds noise.
- "counts": Trainer's loss depends on its count of tokens, and on a callback's count of steps.
- "gan": Lightning's manual optimization, in ``gan.py``.
- "guide", "guide_import": The listing of docs/accelerate.md, in ``guide.py``.
"""
