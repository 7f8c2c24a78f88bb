"""What ``bench real-size`` runs on the fake CUDA: ``FOLDER MODEL...``. The last line is the result, in the model's units."""

from __future__ import annotations

import json
import sys
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from benchmarks.real_size.models import GROUPS

TESTS = Path(__file__).resolve().parents[3] / "tests"
TRAINER = Path(__file__).with_name("trainer.py")


def kill_and_return(folder: Path, model: str) -> dict[str, object]:
    from cluster import Cluster

    cluster = Cluster(
        folder / model,
        expected=len(GROUPS),
        script=TRAINER,
        model=model,
        timeout_ms=60_000,
        heartbeat_ms=10_000,
    )
    with closing(cluster):
        cluster.start_lighthouse()
        for group in GROUPS:
            cluster.start(group)
        cluster.until_step("a", 5, 120)
        killed = cluster.kill("c")
        cluster.until_step("a", cluster.step("a") + 3)
        cluster.start("c")
        returned = cluster.started_at["c"]
        in_sync = cluster.until_event("c", "in_sync", 180, after=returned)
        cluster.until_step("a", in_sync["step"] + 7)
        cluster.assert_no_step_lost("a")
        commits = cluster.events("a", "commit")
        gaps = [(after, after["time"] - before["time"]) for before, after in pairwise(commits)]
        short = [one for one in commits if one["contributors"] < len(GROUPS) and one["time"] > killed]
        proof = short[-1]["step"] + 1
        last = max(proof, in_sync["step"] + 2)  # The returned state is checked in these steps.
        fetched = cluster.events("c", "fetched")[-1]
        return {
            "model": model,
            "normal_s": median(gap for one, gap in gaps if 2 < one["step"] <= 5 or one["step"] > last),
            "absent_s": median(
                gap for one, gap in gaps if one["step"] > short[0]["step"] and one["time"] < returned
            ),
            "kill_s": short[0]["time"] - killed,
            "steps_to_proof": sum(one["time"] > returned and one["step"] <= proof for one in commits),
            "return_s": [gap for one, gap in gaps if one["time"] > returned and one["step"] <= last],
            "state_bytes": fetched["size_bytes"],
            "way": fetched["way"],
            "downloaded_bytes": cluster.events("c", "fake")[-1]["downloaded_bytes"],
        }


if __name__ == "__main__":
    sys.path.append(str(TESTS / "e2e"))
    print(json.dumps([kill_and_return(Path(sys.argv[1]), model) for model in sys.argv[2:]]))
