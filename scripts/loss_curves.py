"""Makes the plot in docs/data.md: a stock fine-tuning job's loss, and the same job's through three kills and a ``scale``.

    .venv-frameworks/bin/python scripts/loss_curves.py measure FOLDER
    .venv/bin/python scripts/loss_curves.py draw FOLDER

``measure`` downloads distilgpt2, and ``draw`` writes ``FOLDER/same-result.png``. To fit two cores, only the model's first
layers are kept, and the embeddings are frozen.
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from pydoc_data.topics import topics

GROUPS = 3
STEPS = 60
KILLS = {0: 6, 2: 20, 1: 34}
"""The step from which on each group is killed once."""
SCALE_STEP = 51


def measure(folder):
    """Run both jobs, and write ``curves.json``."""
    import huggingface_hub
    from safetensors.torch import load_file

    folder.mkdir(parents=True)
    files = ["config.json", "model.safetensors", "tokenizer*", "vocab.json", "merges.txt"]
    (folder / "base").symlink_to(
        huggingface_hub.snapshot_download("distilbert/distilgpt2", allow_patterns=files)
    )
    _write_texts(folder)
    script = [os.path.abspath(__file__), "train", str(folder)]
    (folder / "run.toml").write_text(
        f"[launch]\nreplicas = {GROUPS}\ncommand = {json.dumps([sys.executable, *script])}\n"
        f'folder = "{folder}/run"\n[fault_tolerance]\nbatch = "constant"\nbalance = false\n'
    )
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).resolve().parents[1])}
    torchrun = ["torch.distributed.run", "--master-addr=127.0.0.1", f"--nproc-per-node={GROUPS}", *script]
    for command in (torchrun, ["torchft_plus", "run", str(folder / "run.toml")]):
        subprocess.run([sys.executable, "-m", *command], env=environment, check=True, timeout=1800)

    stock, ours = (_read_rows(folder / f"{name}.jsonl") for name in ("stock", "ours"))
    expected = {row["step"]: row["loss"] for row in stock}
    theirs, own = (load_file(folder / name / "model.safetensors") for name in ("stock", "ours"))
    differences = {
        "loss_difference": max(abs(row["loss"] - expected[row["step"]]) for row in ours),
        "weight_difference": max(float((own[name] - one).abs().max()) for name, one in theirs.items()),
    }
    curves = {
        "stock": expected,
        "ours": {row["step"]: row["loss"] for row in ours},
        "groups": {row["step"]: row["groups"] for row in ours},
        "faults": [json.loads(file.read_text()) for file in folder.glob("fault-*")],
    }
    (folder / "curves.json").write_text(json.dumps(curves | differences))
    print(differences)


def _write_texts(folder):
    """Write the paragraphs of Python's language reference in random order, one file for each rank."""
    paragraphs = {" ".join(one.split()) for topic in topics.values() for one in topic.split("\n\n")}
    paragraphs = sorted(one for one in paragraphs if len(one) > 200 and one[0].isalpha())
    random.Random(0).shuffle(paragraphs)
    for rank in range(GROUPS):
        lines = (json.dumps({"text": one}) + "\n" for one in paragraphs[rank::GROUPS])
        (folder / f"text-{rank}.jsonl").write_text("".join(lines))


def _read_rows(file):
    return [json.loads(line) for line in file.read_text().splitlines()]


def _disturb(folder, manager):
    """Call within a batch."""
    from lighthouse import cli

    group = int(manager.replica_id().rpartition("_")[2])
    step = manager.current_step() + 1
    killed, scaled = folder / f"fault-{group}", folder / "fault-scale"
    if step >= KILLS[group] and manager.is_participating() and not killed.exists():
        killed.write_text(json.dumps(["kill", step]))
        os.kill(os.getpid(), signal.SIGKILL)
    if step >= SCALE_STEP and group == 0 and not scaled.exists():
        scaled.write_text(json.dumps(["scale 2", step]))
        cli.main(["scale", "2", "--address", os.environ["TORCHFT_LIGHTHOUSE"]])


def train(folder):
    """Run one rank of either job."""
    import datasets
    import transformers
    import trl

    is_stock = "REPLICA_ID" not in os.environ
    name = "stock" if is_stock else "ours"

    class Record(transformers.TrainerCallback):
        pause_s = 0.05

        def on_log(self, args, state, control, logs, **kwargs):
            if "loss" not in logs or os.environ["RANK"] != "0":
                return
            groups = GROUPS if is_stock else trainer.manager.last_outcome.contributors
            with (folder / f"{name}.jsonl").open("a") as file:
                file.write(
                    json.dumps({"step": state.global_step, "loss": logs["loss"], "groups": groups}) + "\n"
                )
            # While a group is missing, the steps become ever slower, so that it returns before the next fault.
            is_missing = groups < GROUPS and state.global_step < SCALE_STEP
            self.pause_s = min(3.0, 1.6 * self.pause_s) if is_missing else 0.05
            time.sleep(self.pause_s)

    kind = trl.SFTTrainer
    if not is_stock:
        from torchft_plus.integrations.transformers import FaultTolerantMixin

        kind = type("SFTTrainer", (FaultTolerantMixin, trl.SFTTrainer), {})
    model = transformers.AutoModelForCausalLM.from_pretrained(
        folder / "base", n_layer=2, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0
    )
    model.transformer.wte.requires_grad_(False)
    model.transformer.wpe.requires_grad_(False)
    if not is_stock:
        model.transformer.h[0].register_forward_hook(lambda *_: _disturb(folder, trainer.manager))
    texts = sorted(map(str, folder.glob("text-*.jsonl")))
    arguments = trl.SFTConfig(
        str(folder / name),
        use_cpu=True,
        bf16=False,
        activation_checkpointing=False,
        packing=True,
        packing_strategy="wrapped",
        max_length=96,
        per_device_train_batch_size=1,
        learning_rate=3e-4,
        warmup_steps=5,
        max_steps=STEPS,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = kind(
        model,
        arguments,
        train_dataset=datasets.load_dataset("json", data_files=texts, split="train", streaming=True),
        processing_class=transformers.AutoTokenizer.from_pretrained(folder / "base"),
        callbacks=[Record()],
    )
    trainer.train()
    trainer.save_model()


def _by_step(values):
    return tuple(zip(*sorted((int(step), value) for step, value in values.items()), strict=True))


def draw(folder):
    """Draw ``curves.json``."""
    from matplotlib.figure import Figure

    curves = json.loads((folder / "curves.json").read_text())
    figure = Figure(figsize=(8, 4), dpi=110, layout="constrained")
    above, below = figure.subplots(2, 1, sharex=True, height_ratios=[4, 1])
    above.plot(*_by_step(curves["stock"]), color="0.78", linewidth=5, label="torchrun, no failures")
    above.plot(
        *_by_step(curves["ours"]), "o-", linewidth=1.1, markersize=2.5, label="torchft_plus, with failures"
    )
    below.step(*_by_step(curves["groups"]), where="mid")
    for action, step in curves["faults"]:
        label, colour = ("group killed", "C3") if action == "kill" else (action.replace(" ", " to "), "C2")
        for axes in (above, below):
            axes.axvline(step - 0.5, color=colour, linestyle=":", linewidth=1.2)
        above.text(step, 0.97, label, color=colour, va="top", transform=above.get_xaxis_transform())
    above.set_title(f"The same loss at every step: the largest difference is {curves['loss_difference']:.0e}")
    above.set_ylabel("training loss")
    above.legend(loc="upper right", bbox_to_anchor=(1, 0.88), framealpha=1)
    most = max(curves["groups"].values())
    below.set(xlabel="step", ylabel="groups", ylim=(0.5, most + 0.5), yticks=range(1, most + 1))
    for axes in (above, below):
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(folder / "same-result.png", metadata={"Software": None})


if __name__ == "__main__":
    actions = {one.__name__: one for one in (measure, draw, train)}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=actions)
    parser.add_argument("folder", type=Path)
    options = parser.parse_args()
    actions[options.action](options.folder.resolve())
