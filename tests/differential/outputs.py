"""Reads an output folder with the libraries that users would read it with."""

import gzip
import re

import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp

_RANK_IN_NAME = re.compile(
    r"(?<=rng_state)_\d+|(?<=random_states)_\d+|(?<=pp_rank)_\d+|(?<=/_)_\d+(?=_0.distcp)"
)
_VARYING = re.compile(r"\d{8}-[-\w]+|(?<=tfevents).*")
_NOT_WEIGHTS = re.compile(r"optim|lr_scheduler|dataloader|train_state|torchft_plus_outer")


def file_names(folder):
    """Return the names of all files, without the numbers of ranks: a group has fewer ranks than the stock job."""
    return {_RANK_IN_NAME.sub("", str(one.relative_to(folder))) for one in folder.rglob("*") if one.is_file()}


def dumped_names(folder):
    """Return the names of TorchTitan's further files, without their times and random parts."""
    return {_VARYING.sub("", str(one.relative_to(folder))) for one in folder.rglob("*") if one.is_file()}


def traced_step(file):
    """Return the step in one of torch's traces, which counts from 0."""
    return 1 + int(re.search(rb"ProfilerStep#(\d+)", gzip.decompress(file.read_bytes()))[1])


def curves(folder):
    """Return the points that TensorBoard shows, by their tag and step. The newest run counts."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    points = {}
    for run in sorted(folder.glob("tb/*")):
        events = EventAccumulator(str(run)).Reload()
        points |= {
            (tag, one.step): one.value for tag in events.Tags()["scalars"] for one in events.Scalars(tag)
        }
    return points


def weights(file):
    """Return the model's tensors in ``file``, which are none if it holds something else."""
    if file.suffix == ".safetensors":
        return safetensors.torch.load_file(file)
    if file.suffix == ".ckpt":
        return torch.load(file, map_location="cpu")["state_dict"]
    if file.match("model-*.pt") or file.match("pytorch_model*.bin"):
        return torch.load(file, map_location="cpu")
    if file.name == ".metadata":
        return _sharded_weights(dcp.FileSystemReader(file.parent))
    return {}


def _sharded_weights(reader):
    tensors = {
        name: torch.empty(entry.size, dtype=entry.properties.dtype)
        for name, entry in reader.read_metadata().state_dict_metadata.items()
        if isinstance(entry, dcp.TensorStorageMetadata) and not _NOT_WEIGHTS.match(name)
    }
    dcp.load(tensors, storage_reader=reader, no_dist=True)
    return tensors
