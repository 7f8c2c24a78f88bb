"""A pretrained model on real text has the stock job's loss curve, with three kills and a ``scale``.

The test leaves ``curves.json`` in its folder, from which ``same_result_plot.py`` draws the plot in docs/data.md.
"""

import json
import random
from pydoc_data.topics import topics

import pytest
from contract_rig import ENVIRONMENT
from same_result_rig import Run, read_lines, run_stock

__test__ = ENVIRONMENT == "frameworks"  # The folder runs in both environments.
pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]

GROUPS, DEADLINE_S = 3, 800
FAULTS = [("kill", 0, 5, 1), ("kill", 2, 19, 1), ("kill", 1, 33, 1), ("scale 2", 0, 50, 1)]
KEYS = f'launch.max_replicas = {GROUPS}\nfault_tolerance.batch = "constant"\nfault_tolerance.balance = false'


def write_texts(folder):
    """Write the paragraphs of Python's language reference in random order, one file for each rank."""
    paragraphs = {" ".join(one.split()) for topic in topics.values() for one in topic.split("\n\n")}
    paragraphs = sorted(one for one in paragraphs if len(one) > 200 and one[0].isalpha())
    random.Random(0).shuffle(paragraphs)
    files = [folder / f"text-{rank}.jsonl" for rank in range(GROUPS)]
    for rank, file in enumerate(files):
        file.write_text("".join(json.dumps({"text": one}) + "\n" for one in paragraphs[rank::GROUPS]))
    return [str(file) for file in files]


def test_sft_on_a_packed_stream_has_the_stock_loss_curve(tmp_path):
    import huggingface_hub
    from safetensors.torch import load_file

    files = ["config.json", "model.safetensors", "tokenizer*", "vocab.json", "merges.txt"]
    model = huggingface_hub.snapshot_download("distilbert/distilgpt2", allow_patterns=files)
    options = {"framework": "sft", "model": model, "texts": write_texts(tmp_path)}
    (stock := tmp_path / "stock").mkdir()
    run_stock("same_result_job.py", GROUPS, options, stock, DEADLINE_S)
    run = Run(tmp_path / "ours", GROUPS, 1, KEYS, "same_result_job.py", DEADLINE_S, faults=FAULTS, **options)
    assert run.status == 0, run

    expected = {row["step"]: row["loss"] for row in read_lines(stock / "losses.jsonl")}
    logged = read_lines(run.folder / "losses.jsonl")
    groups = {row["step"]: row["groups"] for row in run.steps}
    theirs, ours = (load_file(folder / "model/model.safetensors") for folder in (stock, run.folder))
    curves = {
        "stock": expected,
        "ours": {row["step"]: row["loss"] for row in logged},
        "groups": groups,
        "faults": [[one[0], int((run.folder / f"fault-{at}").read_text())] for at, one in enumerate(FAULTS)],
        "loss_difference": max(abs(row["loss"] - expected[row["step"]]) for row in logged),
        "weight_difference": max(float((ours[name] - one).abs().max()) for name, one in theirs.items()),
    }
    (tmp_path / "curves.json").write_text(json.dumps(curves))

    assert curves["ours"].keys() == expected.keys()
    assert curves["loss_difference"] < 1e-3 and curves["weight_difference"] < 1e-3
    assert expected[len(expected)] < expected[1] - 1
    assert groups[len(expected)] == 2
    run.assert_recovered()
