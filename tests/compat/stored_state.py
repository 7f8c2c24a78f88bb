"""Writes the checkpoint fixtures of a release, with that release's own continuation from them as the oracle.

    PYTHONPATH=CHECKOUT python tests/compat/stored_state.py tests/compat/fixtures/RELEASE

It uses only what every release offers. The tests call the same functions with today's code. Run it once with
torchtitan 0.3, and once each with 0.2 and 0.4, where it writes only that version's checkpoints.
"""

import contextlib
import importlib.metadata
import json
import os
import pickle
import runpy
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from torch import nn

from torchft_plus import (
    DiLoCo,
    DistributedDataParallel,
    LighthouseServer,
    LocalSGD,
    Manager,
    Optimizer,
    ProcessGroupGloo,
)

LOOPS = ("plain", "diloco", "local_sgd")
TITAN_MODES = ("plain", "diloco")


@contextlib.contextmanager
def lone_manager(**options):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = Manager(
            ProcessGroupGloo(),
            lighthouse_addr=lighthouse.address(),
            replica_id="replica_0",
            rank=0,
            world_size=1,
            handle_sigterm=False,
            **options,
        )
        try:
            yield manager
        finally:
            manager.shutdown()


# --- a training loop of one's own --------------------------------------------------------------------------------------


def train(loop, steps, load=None):
    """Train until step ``steps``, after ``load(parts)``. Return the state dicts, the head and what can be observed."""
    with lone_manager() as manager:
        torch.manual_seed(0)
        forward = model = nn.Linear(3, 2, dtype=torch.float64)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        parts, windows = {"manager": manager}, contextlib.nullcontext()
        if loop == "plain":
            parts["model"] = model
            manager.state.register_module("model", model)
            forward, optimizer = DistributedDataParallel(manager, model), Optimizer(manager, optimizer)
        elif loop == "diloco":
            outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
            parts["windows"] = windows = DiLoCo(manager, [model], optimizer, outer, sync_every=2)
        else:
            parts["windows"] = windows = LocalSGD(manager, model, optimizer, sync_every=2)
        if load is not None:
            load(parts)
        first_step = manager.current_step()
        with windows:
            while (step := manager.current_step()) < steps:
                optimizer.zero_grad()
                forward(torch.arange(3.0, dtype=torch.float64) / (step + 2)).sub(
                    step
                ).square().sum().backward()
                optimizer.step()
        weights = torch.cat([one.detach().flatten() for one in model.parameters()]).tolist()
        observed = {"first_step": first_step, "batches": manager.batches_committed(), "weights": weights}
        return {name: part.state_dict() for name, part in parts.items()}, manager.last_commit(), observed


def resume(loop, path):
    """Continue from a file of ``torch.save`` or a folder of torch's distributed checkpoint. Return what is observed."""

    def load(parts):
        if path.is_dir():
            dcp.load(parts, checkpoint_id=path, no_dist=True)
        else:
            for name, state in torch.load(path).items():
                parts[name].load_state_dict(state)

    return train(loop, 6, load)[2]


def write_loops():
    expected = {}
    for loop in LOOPS:
        states, head, _ = train(loop, 3)
        torch.save(states, f"{loop}.pt")
        expected[f"{loop}.pt"] = resume(loop, Path(f"{loop}.pt"))
        if loop != "diloco":  # torch cannot load momentum that a new optimizer does not have yet.
            dcp.save(states, checkpoint_id=f"{loop}.dcp", no_dist=True)
            expected[f"{loop}.dcp"] = resume(loop, Path(f"{loop}.dcp"))
    Path("head.pickle").write_bytes(pickle.dumps(head))
    torch.save({"head": head}, "head.pt")
    expected["head"] = [head.step, head.quorum_id, head.digest]
    Path("expected.json").write_text(json.dumps(expected))


# --- TorchTitan --------------------------------------------------------------------------------------------------------

TITAN_RUN = """
[job]
dump_folder = "dump"
[model]
flavor = "tiny"
hf_assets_path = "tokenizer"
[optimizer]
lr = 0.05
[lr_scheduler]
warmup_steps = 2
[training]
dataset = "c4_test"
dataset_path = "corpus"
local_batch_size = 1
seq_len = 32
steps = 8
mixed_precision_param = "float32"
[activation_checkpoint]
mode = "none"
[comm]
trace_buf_size = 0
[debug]
seed = 42
[checkpoint]
enable = true
interval = 4
[fault_tolerance]
enable = true
group_size = 2
"""
VOCABULARY = 258
ELASTIC = "--fault_tolerance.batch=elastic"
"""The default up to release 0.7.0. The expected figures are those of one group whose peer is absent."""


def has_titan(version):
    installed = importlib.metadata.distributions(name="torchtitan")
    return any(one.version.startswith(f"{version}.") for one in installed)


def titan_version():
    return tuple(map(int, importlib.metadata.version("torchtitan").split(".")[:2]))


def tiny_llama(attn_backend, **_):
    """Return a llama3 of about a thousand parameters."""
    from torchtitan.models import llama3

    config = llama3.llama3_configs["debugmodel"](attn_backend)
    rope = llama3.ComplexRoPE.Config(dim=2, max_seq_len=64)
    config.layers = llama3._build_llama3_layers(
        n_layers=1, dim=2, n_heads=1, hidden_dim=4, rope=rope, attn_backend=attn_backend
    )
    config.dim = config.tok_embeddings.embedding_dim = config.norm.normalized_shape = 2
    config.lm_head.in_features = 2
    config.vocab_size = config.tok_embeddings.num_embeddings = config.lm_head.out_features = VOCABULARY
    return config


def run_titan(folder, *overrides):
    """Train the run file in ``folder`` in this process, and write observed.json there. Return the exit status."""
    from torchft_plus.titan import cpu
    from torchft_plus.titan.__main__ import main

    has_engine = titan_version() >= (0, 4)
    cpu.prepare(titan_version())
    if has_engine:
        from torchtitan.training_engine import TrainingEngine as Trainer

        helpers = Path(__file__).parents[1] / "torchft_plus/titan/titan_process.py"
        runpy.run_path(str(helpers))["add_tiny_flavor"]()
    elif has_titan("0.2"):
        from torchtitan.models import llama3
        from torchtitan.train import Trainer

        llama3.llama3_args["tiny"] = llama3.TransformerModelArgs(
            dim=2, n_layers=1, n_heads=1, vocab_size=VOCABULARY, multiple_of=2
        )
    else:
        from torchtitan.models import llama3
        from torchtitan.trainer import Trainer

        llama3.llama3_configs["tiny"] = tiny_llama

    os.chdir(folder)
    method = "forward_backward" if has_engine else "forward_backward_step"
    close, forward_backward, losses = Trainer.close, getattr(Trainer, method), []

    def record_loss(trainer, **arguments):
        result = forward_backward(trainer, **arguments)
        losses.append((result.loss if has_engine else result).item())
        return result

    def record_end(trainer):
        local = [getattr(one, "_local_tensor", one) for one in trainer.model_parts[0].layers.parameters()]
        weights = torch.cat([one.detach().flatten() for one in local]).tolist()
        observed = {"losses": losses, "tokens": trainer.ntokens_seen, "weights": weights}
        Path("observed.json").write_text(json.dumps(observed))
        close(trainer)

    Trainer.close = record_end
    setattr(Trainer, method, record_loss)
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", REPLICA_ID="replica_0")
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", TORCHFT_LIGHTHOUSE=lighthouse.address())
        return main(["--job.config_file", "run.toml", *overrides])


def write_titan(mode):
    from torchft_plus.titan import assets

    assets.make(Path(), count=8, vocabulary=VOCABULARY)
    Path("text").rename("corpus")  # Hugging Face would take the path "text" for the name of a loader.
    windows = 'semi_sync_method = "diloco"\nsync_steps = 2\n' if mode == "diloco" else ""
    Path("run.toml").write_text(TITAN_RUN + windows)

    def final_weights():
        subprocess.run([sys.executable, __file__, "--titan", ".", ELASTIC], check=True, timeout=300)
        shutil.rmtree("dump/checkpoint/exports" if titan_version() >= (0, 5) else "dump/checkpoint/step-8")
        return json.loads(Path("observed.json").read_text())["weights"]

    uninterrupted = final_weights()
    resumed = final_weights()
    assert resumed == uninterrupted
    Path("observed.json").rename("expected.json")
    for path in Path("dump").iterdir():
        if path.name != "checkpoint":
            shutil.rmtree(path)


# --- archives ----------------------------------------------------------------------------------------------------------


def pack(archive, write, *arguments):
    """Run ``write`` in an empty directory, and archive that: torch's checkpoints are mostly padding."""

    def anonymous(entry):
        entry.uid = entry.gid = entry.mtime = 0
        entry.uname = entry.gname = ""
        return entry

    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        write(*arguments)
        # torch and our metrics note the folder. A path of equal length keeps the pickles valid, and torch checks no CRC.
        for path in (*Path().rglob(".metadata"), *Path().rglob("*.distcp")):
            path.write_bytes(path.read_bytes().replace(scratch.encode(), b".".ljust(len(scratch), b"/")))
        for path in Path().rglob(
            ".metadata"
        ):  # Earlier Pythons lack the module under which 3.13 pickles a Path.
            same_length = pickle.BINUNICODE8 + (7).to_bytes(8, "little") + b"pathlib"
            path.write_bytes(
                path.read_bytes().replace(pickle.SHORT_BINUNICODE + b"\x0epathlib._local", same_length)
            )
        with tarfile.open(archive, "w:xz") as tar:
            tar.add(".", filter=anonymous)


def unpack(archive, folder):
    """Extract an archive, and return what its release observed when it continued from it."""
    with tarfile.open(archive) as tar:
        tar.extractall(folder, filter="data")
    return json.loads((folder / "expected.json").read_text())


if __name__ == "__main__":
    if sys.argv[1] == "--titan":
        sys.exit(run_titan(*sys.argv[2:]))
    target = Path(sys.argv[1]).resolve()
    target.mkdir(parents=True, exist_ok=True)
    prefix = {(0, 2): "titan02", (0, 3): "titan", (0, 4): "titan04", (0, 5): "titan05"}[titan_version()]
    if prefix == "titan04":
        pack(target / "loops.tar.xz", write_loops)
    for titan_mode in TITAN_MODES:
        pack(target / f"{prefix}_{titan_mode}.tar.xz", write_titan, titan_mode)
