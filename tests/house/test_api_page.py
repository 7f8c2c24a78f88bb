"""docs/api.md has every public class and function."""

from __future__ import annotations

import pkgutil
import re
from pathlib import Path

import torchft_plus

WITHOUT_COUNTERPART = {"ProcessGroupXCCL", "ProcessGroupBabyXCCL"}


def test_every_public_name_is_in_the_reference() -> None:
    page = (Path(__file__).parents[2] / "docs/api.md").read_text()
    paths = re.findall(r"^::: (\S+)", page, re.MULTILINE)
    # tests/integrations resolves the names that need an RL framework.
    listed = [pkgutil.resolve_name(path) for path in paths if not path.startswith("torchft_plus.rl.")]
    public = {name: getattr(torchft_plus, name) for name in torchft_plus.__all__}
    assert {name for name, it in public.items() if callable(it) and it not in listed} == WITHOUT_COUNTERPART
