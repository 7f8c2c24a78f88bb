"""The frameworks' examples of the releases since 0.7.0 still take their steps and leave their checkpoints."""

import pytest
from support import forks
from support.released_examples import run_example
from support.releases import stored_since

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ACCELERATE = {"8_000": "160", "% 200": "% 10"}


@pytest.mark.parametrize("release", stored_since("0.7.0"))
@pytest.mark.parametrize(
    ("name", "edits", "steps", "saved"),
    [
        ("hf_trainer", {"4_000": "64"}, 8, "model.safetensors"),
        ("lightning_module", {"4_000": "64"}, 16, "last.ckpt"),
        ("accelerate_loop", ACCELERATE, 20, "model.safetensors"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@pytest.mark.variants(ci=1)
def test_the_example_of_a_release_runs(release, name, edits, steps, saved, tmp_path):
    summary = run_example(release, name, "frameworks.toml", tmp_path, edits, forks.FRAMEWORKS)
    assert summary["steps"] == steps and list((tmp_path / "saved").rglob(saved))
