"""The frameworks' examples of earlier releases still take their steps and leave their checkpoints."""

import pytest
from support import forks
from support.released_examples import run_example

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ACCELERATE = {"8_000": "160", "% 200": "% 10"}


@pytest.mark.parametrize(
    ("release", "name", "edits", "steps", "saved"),
    [
        ("0.6.0", "hf_trainer", {"4_000": "64"}, 8, "model.safetensors"),
        ("0.6.0", "lightning_module", {"4_000": "64"}, 16, "last.ckpt"),
        ("0.2.0", "accelerate_loop", ACCELERATE, 20, "model.safetensors"),
        ("0.6.0", "accelerate_loop", ACCELERATE, 20, "model.safetensors"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_example_of_a_release_runs(release, name, edits, steps, saved, tmp_path):
    """The examples of 0.6.0 are those of 0.3.0 to 0.5.0. In 0.2.0, only Accelerate's was different."""
    summary = run_example(release, name, "frameworks.toml", tmp_path, edits, forks.FRAMEWORKS)
    assert summary["steps"] == steps and list((tmp_path / "saved").rglob(saved))
