"""``python -m torchft_plus.titan.export CHECKPOINT OUT --job.config_file run.toml [--section.key value]...``

Copies a checkpoint, and adds the dataloader entry from which stock torchtitan continues. A run cannot write that entry
itself, because the group that saves has not read the data of the others. This needs the data, but no GPU.
"""

from __future__ import annotations

import dataclasses
import pickle
import shutil
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

from torch.distributed.checkpoint import FileSystemReader, FileSystemWriter
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.state_dict_saver import save

from lighthouse.common import exit_status, strict_paths
from lighthouse.common.formats import FormatError
from lighthouse.common.ownership import write_own
from torchft_plus.core.config import ConfigError
from torchft_plus.core.data.copies.identity import Identity
from torchft_plus.core.data.sources.closing import one_pass, stop_workers
from torchft_plus.core.data.streams.checked_reader import CheckedReader, Match
from torchft_plus.core.data.streams.dropping import dropping_pass
from torchft_plus.core.data.streams.reader_state import from_stored
from torchft_plus.core.manager.job.saves.storage_errors import cause_of
from torchft_plus.core.manager.record_encoding import RunValues, cut_at, has_skips
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import StockLoaders, complete, load_adapter
from torchft_plus.titan.config import read
from torchft_plus.titan.training.checkpoint import KEY, OUTER, READERS, SavedHead
from torchft_plus.titan.training.checkpoint_origin import entry_in, saved_head_in
from torchft_plus.titan.training.data import GroupPlace, VirtualGroup, lag_of

_USAGE = "usage: python -m torchft_plus.titan.export CHECKPOINT OUT --job.config_file RUN_FILE [--section.key value]..."
_ADDED = "exported"
"""The folder in the copy that holds the new entries."""
_TOKENS = "train_state.ntokens_seen"
_LEFT_OUT = (f"train_state.{KEY}", f"train_state.{READERS}", f"{OUTER}.", _TOKENS)


def main(arguments: Sequence[str] | None = None) -> int:
    """Export one checkpoint. Return 0, or 2 after printing why that is not possible."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    if {"-h", "--help"} & set(words):
        print(_USAGE)
        return 0
    try:
        if len(words) < 2 or any(word.startswith("-") for word in words[:2]):
            raise ConfigError(_USAGE)
        ranks = _export(Path(words[0]), Path(words[1]), words[2:])
    except (ConfigError, FormatError, OSError, CheckpointException) as error:
        reason = cause_of(error) if isinstance(error, CheckpointException) else error
        print(f"torchft-plus: {reason}", file=sys.stderr)
        return exit_status.REFUSED
    print(f"wrote {words[1]}, from which torchtitan continues with {ranks} data-parallel ranks")
    return 0


def _export(checkpoint: Path, out: Path, arguments: Sequence[str]) -> int:
    """Return the number of data-parallel ranks of the stock job."""
    if (saved := saved_head_in(str(checkpoint))) is None:
        raise ConfigError(
            f"{checkpoint} holds no data positions of torchft-plus: name a local step-N folder of a run, which has more"
            " than the weights."
        )
    if strict_paths.exists(out) or out.resolve().is_relative_to(checkpoint.resolve()):
        raise ConfigError(
            f"{out} exists or is inside the checkpoint: name a new folder, such as stock/checkpoint/{checkpoint.name}."
        )
    settings = stock_settings(arguments)
    loaders = load_adapter(versions.check_installed()).stock_loaders(settings)
    dataloader: dict[str, Any] = {}
    for state in _states(str(checkpoint), saved, loaders):
        dataloader = _merged(dataloader, state)
    # A rank of ours counts the tokens of all groups.
    tokens = entry_in(str(checkpoint), _TOKENS, 0) // _readers_in(str(checkpoint), 0)[0][0]
    _copy(checkpoint, out, {"dataloader": dataloader, "train_state": {"ntokens_seen": tokens}})
    return saved.virtual_ranks


def stock_settings(arguments: Sequence[str]) -> Any:
    """Return torchtitan's config for the run's file and flags, without fault tolerance. Raises ConfigError."""
    version = versions.check_installed()
    config = complete(read([*arguments, "--fault_tolerance.enable=false"]), version)
    return load_adapter(version).settings(config)


def _readers_in(path: str, rank: int) -> tuple[Any, dict[str, Any]]:
    return from_stored(entry_in(path, f"train_state.{READERS}{rank}", ""))


def _states(path: str, saved: SavedHead, loaders: StockLoaders) -> Iterator[dict[str, Any]]:
    """Yield the state of each data-parallel rank's loader."""
    virtual_groups, dp_replicate, dp_shard, cp, tp, pp, *_ = _readers_in(path, 0)[0]
    data_ranks = dp_replicate * dp_shard
    for data_rank in range(data_ranks):
        place = GroupPlace(data_rank * cp * tp, data_ranks * cp * tp * pp, pp)
        readers = _readers_in(path, place.rank)[1]
        for index in range(virtual_groups):
            virtual_group = VirtualGroup(index, virtual_groups)
            rank, ranks = virtual_group.shift(data_rank, data_ranks)
            position = saved.positions.get(str(index), 0) - lag_of(str(index), readers)
            with Identity(*place.in_stock_job(virtual_group)):
                loader = loaders.build(dp_rank=rank, dp_world_size=ranks)
                state = _state_at(position, loaders, loader, str(index), readers, saved.run_values)
            print(f"found the position of data-parallel rank {rank}", flush=True)
            yield state


def _state_at(
    position: int,
    loaders: StockLoaders,
    loader: Any,
    name: str,
    readers: Mapping[str, Any],
    values: RunValues,
) -> dict[str, Any]:
    def iterate(start: int) -> AbstractContextManager[Iterator[Any]]:
        if has_skips(values):
            return dropping_pass(loader, start, partial(cut_at, values), lambda _: None)
        return one_pass(loader)

    reader = CheckedReader(
        loader,
        name,
        lambda kind, **fields: None,
        saver=loaders.saver(loader),
        epochs=1,
        note_every=1,
        state_every=None,
        iterate=iterate,
    )
    try:
        reader.adopt(readers)
        if reader.compared_seek(position) is Match.NONE or reader.position != position:
            raise ConfigError(
                f"virtual group {name} does not give the batches that the run has trained on: use the run's file, flags and"
                ' data. If the loader cannot repeat its batches, add "dataloader" to the stock job\'s exclude_from_loading'
                " instead of exporting."
            )
        if _has_exact_shuffle(loaders.saver(loader).state_dict()):
            raise ConfigError(
                f"virtual group {name} reads a Hugging Face stream with a shuffle buffer, which the stock job cannot restore: add"
                ' "dataloader" to its exclude_from_loading instead of exporting.'
            )
        return loaders.stock_state(loader)
    finally:
        reader.close()
        stop_workers(loader)
        if hasattr(loader, "close"):
            loader.close()


def _has_exact_shuffle(state: Any) -> bool:
    """Return whether ``state`` includes that of an ``ExactShuffle``, which only this package can load."""
    if isinstance(state, dict):
        return {"anchor", "yielded"} <= state.keys() or _has_exact_shuffle(list(state.values()))
    return isinstance(state, list | tuple) and any(map(_has_exact_shuffle, state))


def _merged(first: Any, second: Any) -> Any:
    """Combine the states of two ranks as torch does, which saves only one of the values that have the same key."""
    if not (isinstance(first, dict) and isinstance(second, dict)):
        return first
    return second | {key: _merged(value, second.get(key)) for key, value in first.items()}


def _copy(checkpoint: Path, out: Path, entries: dict[str, Any]) -> None:
    """Links would not do, because torchtitan overwrites a checkpoint in place. The index is written last."""
    shutil.copytree(checkpoint, out, ignore=shutil.ignore_patterns(".metadata"))
    save(entries, storage_writer=FileSystemWriter(out / _ADDED), no_dist=True)
    index: Any = FileSystemReader(checkpoint).read_metadata()
    added: Any = FileSystemReader(out / _ADDED).read_metadata()
    for table in ("state_dict_metadata", "planner_data"):
        kept = {key: value for key, value in getattr(index, table).items() if not key.startswith(_LEFT_OUT)}
        setattr(index, table, kept | getattr(added, table))
    index.storage_data = {
        item: place for item, place in index.storage_data.items() if not item.fqn.startswith(_LEFT_OUT)
    }
    for item, place in added.storage_data.items():
        index.storage_data[item] = dataclasses.replace(place, relative_path=f"{_ADDED}/{place.relative_path}")
    write_own(out / ".metadata", pickle.dumps(index), sync=True)


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "torch.distributed is disabled")
    sys.exit(main())
