"""torchft's ``DistributedSampler`` for replica groups."""

from __future__ import annotations

from typing import Any

from torch.utils.data.distributed import DistributedSampler as TorchSampler

from torchft_plus.core.process.scaling import note_untracked_split
from torchft_plus.scripting.loaders.positions.place import rank_in_group


class DistributedSampler(TorchSampler[Any]):
    """Split a dataset over all ranks of all replica groups, including groups that are currently down.

    The sampler does not track commits: a restarted group reads its shard from the start of the epoch, and torch repeats
    samples to make all shards equally long. Use ``CommittedDataLoader`` to avoid lost or repeated samples.

    Args:
        dataset: a dataset with a length.
        replica_rank: index of this replica group.
        num_replica_groups: maximum number of replica groups.
        group_rank: rank within the group. Default: the rank in the default process group, else ``RANK``, else 0.
        num_replicas: ranks per group. Default: the size of the default process group, else ``WORLD_SIZE``, else 1.
        kwargs: passed to torch's ``DistributedSampler``.

    Raises:
        ValueError: a rank is out of range.
    """

    def __init__(
        self,
        dataset: Any,
        replica_rank: int,
        num_replica_groups: int,
        group_rank: int | None = None,
        num_replicas: int | None = None,
        **kwargs: Any,
    ) -> None:
        rank, ranks = rank_in_group(group_rank, num_replicas)
        note_untracked_split("DistributedSampler", num_replica_groups)
        self.global_rank = ranks * replica_rank + rank
        self.global_world_size = ranks * num_replica_groups
        super().__init__(dataset, num_replicas=self.global_world_size, rank=self.global_rank, **kwargs)
