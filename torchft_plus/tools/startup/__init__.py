"""The launcher puts this folder first on ``PYTHONPATH``, so that each Python process of a rank imports ``sitecustomize``."""
