"""A fork server preloads this first, so that its processes get our packages only from the wheel in ``WHEEL_FOLDER``."""

import os
import sys

# An editable installation would supply any module that the wheel lacks.
sys.meta_path[:] = [finder for finder in sys.meta_path if "editable" not in finder.__module__]
sys.path.insert(0, os.environ["WHEEL_FOLDER"])

import lighthouse  # noqa: E402
import torchft_plus  # noqa: E402

for package in (lighthouse, torchft_plus):
    assert package.__file__.startswith(os.environ["WHEEL_FOLDER"]), package.__file__
