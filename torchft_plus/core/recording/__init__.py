"""Notes what a job trains on and computes, with the same code in our job and in the stock job (docs/verify.md).

``loops.py`` watches what all training loops have in common. Each front end watches its own trainers, and describes them
to the ``Recorder`` as a ``Framework``. ``tools/startup/sitecustomize.py`` applies these patches.
"""
