"""Writes a release's records of a training: two run folders, and the note of a launch whose folder is gone.

PYTHONPATH=CHECKOUT python tests/compat/stored_provenance.py tests/compat/fixtures/RELEASE
"""

import json
import sys
from dataclasses import asdict, replace
from pathlib import Path

from stored_state import pack

from torchft_plus.core.process import provenance

FIRST = provenance.Provenance(
    "a1",
    100.0,
    "/project/outputs/first",
    "/project/run.toml",
    submission="run 0123456789ab",
    settings={"optimizer.lr": "0.0001"},
    resolved={"model.dim": "256"},
    from_step=0,
    quorums=[1 << 30],
    places=["/project/saves"],
    has_output=True,
    ended=150.0,
)
LOST = provenance.Provenance(
    "b2",
    200.0,
    "/pod/run",
    resolved=FIRST.resolved,
    from_step=10,
    from_quorum=(1 << 30) + 3,
    quorums=[2 << 30],
)
LAST = replace(
    FIRST,
    id="c3",
    began=300.0,
    folder="/project/outputs/last",
    submission="",
    resolved={"model.dim": "512"},
    from_step=20,
    from_quorum=(2 << 30) + 1,
    continues="b2",
    root="b2",
    changes=["model.dim: 256 -> 512"],
    quorums=[3 << 30],
    ended=None,
)


def write_training():
    files = {f"outputs/{Path(one.folder).name}/{provenance.FILE}": one for one in (FIRST, LAST)}
    files[f"saves/{provenance.NOTES}/{provenance.note_name(*LOST.quorums, LOST.id)}"] = LOST
    for name, launch in files.items():
        Path(name).parent.mkdir(parents=True)
        Path(name).write_bytes(provenance.encoded(launch))
    Path("expected.json").write_text(json.dumps([asdict(one) for one in (FIRST, LOST, LAST)]))


if __name__ == "__main__":
    pack(Path(sys.argv[1]).resolve() / "provenance.tar.xz", write_training)
