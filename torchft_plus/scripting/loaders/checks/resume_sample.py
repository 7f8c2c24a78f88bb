"""Records the first batch after an autosave, and compares it in a job that resumes from there.

Both only watch a batch that the job computes anyway. It is read or computed again only after a difference, to tell that
from noise.

The data is recorded as soon as it is known, because the group may never compute the batch. A save within a step comes after
the script has had the batch, so an excerpt of each step's first one is kept.
"""

from __future__ import annotations

import contextlib
import math
import socket
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch.utils._pytree import tree_leaves

from lighthouse.common.messages import Head
from torchft_plus.core.data.checks.batch_digest import LABEL_BITS, Excerpt, digest_of, sketches_of
from torchft_plus.core.data.checks.fingerprint import gradient_result
from torchft_plus.core.data.randomness.seeding import seed_of
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.protocol.proof import REPEATS, THOROUGH_REPEATS
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.scripting.autosave.autosave import Autosave
from torchft_plus.scripting.autosave.evidence import (
    Answer,
    Batch,
    Finding,
    Result,
    Sample,
    compare_results,
)
from torchft_plus.scripting.loaders.sources.source import Read


def _kernels() -> str:
    return (
        f"{torch.cuda.get_device_name() if torch.cuda.is_initialized() else 'cpu'}, torch {torch.__version__}"
    )


def _first_batch(reads: Sequence[Read]) -> list[object] | None:
    """The paths in a batch are left out, because a project may move."""
    if not reads:
        return None
    leaves: list[object] = tree_leaves([reads[0].batch])
    return [leaf for leaf in leaves if not (isinstance(leaf, str) and leaf.startswith("/"))]


class _Kept(NamedTuple):
    """The first batch that this rank has read after a commit."""

    head: Head
    virtual_group: int
    excerpt: Excerpt


class ResumeSample:
    """One loader's part. All ranks of a group make the same calls.

    Args:
        manager, autosave: this rank's.
        name: the loader's.
        data_may_vary: returns whether an unchanged job may read other batches after a restart.
        is_elastic: returns whether the batch is elastic. Dropout then follows the seed of the process, not that of the run.
        began_elastic: returns whether the run may have begun in that mode. That counts if a record does not name its own.
    """

    def __init__(
        self,
        manager: Manager,
        autosave: Autosave,
        name: str,
        data_may_vary: Callable[[], bool],
        is_elastic: Callable[[], bool],
        began_elastic: Callable[[], bool],
    ) -> None:
        self._manager = manager
        self._job = job_of(manager)
        self._autosave = autosave
        self._proof = autosave.proof
        self._name = name
        self._data_may_vary = data_may_vary
        self._is_elastic = is_elastic
        self._began_elastic = began_elastic
        self._kept: _Kept | None = None
        self._recorded: Head | None = None
        """The last state for which the data was recorded."""
        self._digests: dict[int, int] = {}
        """By virtual group, that of the first batch in a step that is recorded or compared. 0 if a rank has none."""
        self._batches: dict[int, Batch] = {}
        """Those batches, by virtual group."""
        self._has_same_data = True
        """Rounding explains any difference in the compared batch."""
        self._of_data = Finding()
        self._results: list[Result] = []
        self.wants_repeat = False
        """The compared accumulation must be dropped, and computed again."""

    @property
    def is_due(self) -> bool:
        """Whether this group has just saved, and has not recorded a batch since."""
        return self._autosave.unsampled == self._manager.last_commit()

    @property
    def expected(self) -> Sample | None:
        """The batch to compare in the running step, if any."""
        sample = self._proof.expected
        if sample is None or (sample.loader, sample.step) != (self._name, self._manager.current_step()):
            return None
        return sample

    @property
    def expected_group(self) -> int | None:
        """See ``BatchSample``."""
        return None if (sample := self.expected) is None else sample.shard

    def read(self, microbatch: int, take: Callable[[], list[Read]], is_stream: bool) -> list[Read]:
        """Return ``take()``, which reads the batches with which ``microbatch`` begins the step."""
        reads = take()
        self.keep(microbatch, reads)
        if not self._concerns(microbatch):
            return reads
        if self.is_due:
            self.record_data()
        digest = self._digests[microbatch] = self._digest(_first_batch(reads))
        batch = self._batches[microbatch] = self._batch(_first_batch(reads) or [])
        if (expected := self.expected) is None or digest == expected.data:
            return reads
        if expected.batch is None:
            self._has_same_data = any(self._job.group.exchange(expected.result.kernels != _kernels()))
        else:
            self._has_same_data = expected.batch.is_near(batch)
        if self._has_same_data:
            self._of_data = Finding(
                Answer.UNCLEAR, "the next batch has other data, which rounding may explain"
            )
            return reads
        self._of_data = Finding(Answer.UNCLEAR, "the next batch has other data, which may be random")
        if self._has_left_elastic(expected):
            return reads
        if any(
            self._job.group.exchange(
                self._data_may_vary() or self._proof.lacks_state or not self._proof.is_seeded
            )
        ):
            return reads
        if self._proof.may_refuse:
            with self._manager.phase("repeating a batch"):
                for _ in range(1, REPEATS if is_stream else THOROUGH_REPEATS):
                    if self._digest(_first_batch(reads := take())) != digest:
                        self._proof.has_random_data = True
                        return reads
        self._of_data = Finding(Answer.DIFFERENT, "the next batch has other data")
        return reads

    def keep(self, microbatch: int, reads: Sequence[Read]) -> None:
        """Keep an excerpt for ``record_data``, unless there is one of this step."""
        head = self._manager.last_commit()
        if reads and (self._kept is None or self._kept.head != head):
            with contextlib.suppress(RuntimeError, TypeError, ValueError):
                self._kept = _Kept(head, microbatch, Excerpt(_first_batch(reads)))

    def record_data(self) -> None:
        """Record the batch that follows the saved state, without a result, if all ranks have read it."""
        head = self._manager.last_commit()
        if head == self._recorded:
            return
        kept = self._kept if self._kept is not None and self._kept.head == head else None
        groups = self._job.group.exchange(None if kept is None else kept.virtual_group)
        if kept is None or len(set(groups)) > 1:
            return
        self._recorded = head
        self._record(kept.virtual_group, self._digest(kept.excerpt), self._batch(kept.excerpt), Result())

    def _record(self, microbatch: int, digest: int, batch: Batch, result: Result) -> None:
        head = self._manager.last_commit()
        self._autosave.note_sample(
            Sample(
                head.step, head.quorum_id, self._name, microbatch, digest, result, batch, self._is_elastic()
            )
        )

    def watches(self, microbatch: int) -> bool:
        """Return whether ``computed`` must follow the first batch of ``microbatch``, if that is the first of the step."""
        return self._concerns(microbatch) and bool(self._digests.get(microbatch))

    def _concerns(self, microbatch: int) -> bool:
        return self.is_due or (self.expected is not None and self.expected.shard == microbatch)

    def computed(
        self,
        microbatch: int,
        gradients: Sequence[torch.Tensor] = (),
        loss: float = 0.0,
        ends_turn: bool = False,
    ) -> None:
        """Take the result of a batch that is watched. A flat loop has none, as it could not repeat the batch."""
        result = self._result(gradients, loss, ends_turn)
        if (expected := self.expected) is None:
            self._record(microbatch, self._digests[microbatch], self._batches[microbatch], result)
            return
        self._results.append(result)
        finding = compare_results(expected.result, self._results)
        self.wants_repeat = False
        if self._has_left_elastic(expected) and (
            finding.answer is Answer.DIFFERENT or not self._has_same_data
        ):
            self._proof.cannot_compare("the recorded batch had the random numbers of an elastic run")
            return
        if finding.answer is Answer.UNTESTED:
            finding = max(finding, self._of_data)
        elif finding.answer is not Answer.SAME and self._of_data.answer is not Answer.SAME:
            finding = self._of_data
        elif finding.answer is Answer.DIFFERENT and any(self._job.group.exchange(self._result_may_vary())):
            finding = Finding(Answer.UNCLEAR, f"{finding.text}, perhaps for state that an autosave lacks")
        elif finding.answer is Answer.DIFFERENT:
            self.wants_repeat = self._proof.may_refuse and len(self._results) < THOROUGH_REPEATS
        if not self.wants_repeat:
            self._proof.compared(finding, self._has_same_data)

    def _has_left_elastic(self, sample: Sample) -> bool:
        """Return whether an elastic run has recorded ``sample``, and this one has another mode."""
        was_elastic = self._began_elastic() if sample.is_elastic is None else sample.is_elastic
        return was_elastic and not self._is_elastic()

    def _result_may_vary(self) -> bool:
        has_new_seed = self._is_elastic() and not self._proof.is_seeded
        return (
            has_new_seed
            or self._proof.lacks_state
            or bool(attributes_of(self._manager.state).forwards.drifting)
        )

    def _digest(self, own: object) -> int:
        digests = self._job.group.exchange(None if own is None else digest_of(own))
        return 0 if None in digests else seed_of(*digests)

    def _batch(self, own: object) -> Batch:
        labels, sketches = zip(
            *self._job.group.exchange([digest_of(own) & LABEL_BITS, sketches_of(own)]), strict=True
        )
        # Sums keep the record small in a large group.
        signals = [
            list(map(math.fsum, zip(*of_ranks, strict=True))) for of_ranks in zip(*sketches, strict=False)
        ]
        return Batch(seed_of(*labels), signals)

    def _result(self, gradients: Sequence[torch.Tensor], loss: float, ends_turn: bool) -> Result:
        own = gradient_result(gradients, 1.0, (), self._manager.ranks.rank).gradient
        on_gpu = torch.cuda.is_initialized()
        processor = "" if on_gpu else f"{socket.gethostname()} {torch.get_num_threads()};"
        losses, bins, resolutions, kinds, processors = zip(
            *self._job.group.exchange([loss, list(own.bins), own.resolution, _kernels(), processor]),
            strict=True,
        )
        sketch: list[float] = [sum(column) for column in zip(*bins, strict=True)]
        mean: float = sum(losses) / len(losses)
        return Result(
            loss=mean if math.isfinite(mean) else 0.0,
            sketch=sketch if 0 < math.hypot(*sketch) < math.inf else [],
            resolution=max(resolutions),
            ends_turn=ends_turn,
            kernels=kinds[0],
            processor="".join(sorted(set(processors))),
        )
