"""A copy of the product that lacks the support for scripts and frameworks."""

import shutil
from pathlib import Path

from cluster import ROOT


def copy_without_scripting(folder: Path) -> Path:
    """Copy the packages into ``folder``, and return it for ``PYTHONPATH``. An import of ``scripting`` ends the process."""
    for package in ("torchft_plus", "lighthouse"):
        shutil.copytree(ROOT / package, folder / package, ignore=shutil.ignore_patterns("scripting"))
    # An editable installation would otherwise supply the checkout's.
    (folder / "torchft_plus/scripting.py").write_text("raise SystemExit('scripting/ has been deleted')")
    return folder
