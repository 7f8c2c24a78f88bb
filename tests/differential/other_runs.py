"""Files that another run has left in the working, output and autosave folders, under names like ours."""

_MARK = b"of another run: "
_ALWAYS = (
    "job.json",
    "step-8-7/rank-0.safetensors",
    "outputs/run-20260101-000000-1/autosave/step-8-7/rank-0.safetensors",
    "lightning_logs/torchft_plus/checkpoints/last.ckpt",
    "autosave/owner.json",
    "autosave/step-2-7/rank-0.safetensors",
    "autosave/step-9-7/rank-0.safetensors",
    "autosave/step-9-7/rank-0.safetensors.committed",
    "output/job.json",
    "output/model-8.pt",
    "output/metrics.tmp",
    "output/summary.partial",
    "output/final/notes.txt",
)
_IF_NOT_LOADED = (
    *(f"output/checkpoint-{step}/model.safetensors" for step in range(6, 11)),
    *(f"output/{name}.ckpt" for name in ("last", "step=6", "step=8", "step-8", "best/step=20")),
)
"""A script that resumes would take these for its own."""


def plant(case, home):
    for name in _ALWAYS if case.asks_to_resume else _ALWAYS + _IF_NOT_LOADED:
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_bytes(_MARK + name.encode())


def is_planted(file):
    with file.open("rb") as opened:
        return opened.read(len(_MARK)) == _MARK


def intact(home):
    """Return the names of the planted files that still have their bytes."""
    present = (name for name in _ALWAYS + _IF_NOT_LOADED if (home / name).is_file())
    return {name for name in present if (home / name).read_bytes() == _MARK + name.encode()}
