"""Finds the checkpoint that a group resumes from, and verifies it on all ranks before any state is changed."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace

import torch

from lighthouse.common.messages import Head
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.resuming.loading import CheckpointMismatch, NoUsableCheckpoint
from torchft_plus.core.manager.job.saves.omissions import Joined, checksums
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.load_plan import LoadPlan
from torchft_plus.core.state.model.manifest import attributes_in
from torchft_plus.core.state.model.probing import following
from torchft_plus.core.state.model.registry import StateRegistry, attributes_of
from torchft_plus.core.state.model.segments import gather
from torchft_plus.core.state.model.sources import StateSource
from torchft_plus.migrations.checkpoint_folders import local_folder_of_url
from torchft_plus.scripting.checkpoints.files import read_file
from torchft_plus.scripting.checkpoints.folder import RankFolder, first_file_beside, previous_file
from torchft_plus.scripting.checkpoints.folder_save import (
    common_heads,
    complete_files,
    current_listing,
    on_all_ranks,
)


@dataclass(frozen=True, slots=True)
class Verified:
    """This rank's file of a checkpoint that is intact and fits the registered state."""

    path: str
    name: str
    head: Head
    plan: LoadPlan
    data: Joined

    def apply(self, state: StateRegistry) -> None:
        """Load the file into the state for which it was verified."""
        try:
            state.begin_load(self.plan.manifest)
            self.plan.copy_from(self.data.between)
            self.plan.finish()
            state.apply_values(self.plan.manifest.values)
            state.apply_tensors(self.plan)
            attributes_of(state).receive(attributes_in(self.plan.manifest), from_checkpoint=True)
        except StateError as error:
            raise _mismatch(self.name, error) from error


class Search:
    """One search of all ranks of a group. They get the same result, and raise together.

    ``register`` completes the registered state. It is called only if there is a file to compare that with.
    """

    def __init__(
        self, job: JobServices, folder: RankFolder, register: Callable[[], object] = lambda: None
    ) -> None:
        self._job = job
        self._state = job.state
        self._folder = folder
        self._register = register
        self.is_named = False
        """The location is one checkpoint, not a folder of them."""
        self.damaged: list[str] = []
        """This rank's files of the checkpoints that were skipped."""
        self.unfinished = ""
        """The newest checkpoint, if it lacks a file. Its save was interrupted, or is still running."""
        self.discarded: set[Head] = set()
        """The checkpoints that were not considered, because a run has gone back to an earlier one."""

    def run(self) -> Verified | None:
        """Return the checkpoint to resume from, or None if the job has completed none.

        Raises:
            StateError: no checkpoint is usable, or the newest intact one does not fit the registered state.
            FormatError: a later release wrote it.
            OSError: the storage has failed.
        """
        folder = self._folder
        job = self._job
        named = on_all_ranks(job.group.exchange, folder.named_file)
        if any(named):
            self.is_named = True
            return self._named(self._complete_file(named[job.settings.group_rank] or folder.root))
        listing, self.discarded = current_listing(folder, job.group.exchange)
        complete = complete_files(folder, listing, job.group.exchange)
        newest = max(listing, key=lambda head: head.order, default=None)
        if newest is not None and newest not in complete.values():
            self.unfinished = folder.storage.describe(folder.path(newest).rpartition("/")[0])
        if complete:
            try:
                return self._first_usable(complete, are_complete=True)
            except NoUsableCheckpoint as error:
                raise NoUsableCheckpoint(
                    f"{error}: restore one from a backup, or remove {folder.name} to train from the start"
                ) from error
        return self._without_complete(listing)

    def newer_than(self, step: int) -> Verified | None:
        """Like ``run``, but consider only later steps. If those are damaged and ``step`` is not 0, warn and return None."""
        folder = self._folder
        job = self._job
        listing: dict[Head, list[str]] = {}

        def committed() -> list[tuple[int, int]]:
            listing.update({head: names for head, names in folder.listing().items() if head.step > step})
            return [(head.step, head.quorum_id) for head in folder.committed(listing)]

        of_ranks = on_all_ranks(job.group.exchange, committed)
        complete = complete_files(folder, listing, job.group.exchange)
        try:
            if complete:
                return self._first_usable(complete, are_complete=True)
            if of_ranks[0]:  # This raises CheckpointMismatch if the files are those of a smaller group.
                with contextlib.suppress(NoUsableCheckpoint):
                    self._newest(common_heads(of_ranks[:1])[:1])
            if len({pair[0] for pairs in of_ranks for pair in pairs}) > 1:
                raise NoUsableCheckpoint(f"no checkpoint in {folder.name} has a file for every rank")
        except NoUsableCheckpoint as error:
            if not step:
                raise NoUsableCheckpoint(f"{error}: remove {folder.name} to train from the start") from error
            job.events.warn(f"{error}, so the job continues from step {step}")
        return None

    def _complete_file(self, path: str) -> str:
        """Return ``path``, or its previous file if a second save of that checkpoint was interrupted."""
        storage = self._folder.storage
        previous = previous_file(path)

        def committed() -> list[bool]:
            names = storage.names(path.rpartition("/")[0])
            return [storage.is_committed(file.rpartition("/")[2], names) for file in (path, previous)]

        usual, earlier = zip(*on_all_ranks(self._job.group.exchange, committed), strict=True)
        return previous if all(earlier) and not all(usual) else path

    def _named(self, path: str) -> Verified:
        try:
            found = self._first_usable({path: None})
        except NoUsableCheckpoint as error:
            cause = str(error).removesuffix(", and no other checkpoint is usable")
            raise NoUsableCheckpoint(
                f"{cause}. A checkpoint that is named is never replaced by an older one: name an intact one, or pass"
                " the folder that holds all checkpoints"
            ) from error
        if not common_heads(self._job.group.exchange([(found.head.step, found.head.quorum_id)])):
            raise CheckpointMismatch(f"the ranks' files of {self._folder.name} are from different steps")
        return found

    def _without_complete(self, listing: dict[Head, list[str]]) -> Verified | None:
        """Tell an interrupted first save from a copy without markers, another number of ranks and lost files."""
        folder = self._folder
        present = self._job.group.exchange([(head.step, head.quorum_id) for head in folder.present(listing)])
        try:
            if copied := common_heads(present):
                found = self._newest(copied)
                self.unfinished = ""
                return found
            if present[0]:  # This raises CheckpointMismatch if the files are those of a smaller group.
                self._newest(common_heads(present[:1])[:1])
        except NoUsableCheckpoint:
            pass
        steps = sorted({step for pairs in present for step, _ in pairs})
        if len(steps) > 1:
            raise NoUsableCheckpoint(
                f"{folder.name} has checkpoints up to step {steps[-1]}, but none with an intact file for every rank:"
                " restore the files, or remove that folder to train from the start"
            )
        if "://" in folder.name and (
            local := max(self._job.group.exchange(local_folder_of_url(folder.name)))
        ):
            raise NoUsableCheckpoint(
                f"{folder.name} has no checkpoint, but a job has saved into the local folder {local} instead:"
                " copy its contents to that URL, or remove it"
            )
        return None

    def _newest(self, heads: list[Head]) -> Verified:
        return self._first_usable({self._folder.path(head): head for head in heads})

    def _first_usable(self, files: Mapping[str, Head | None], are_complete: bool = False) -> Verified:
        """Return the first of ``files`` that is intact on all ranks. Each has the head that its place promises, if any."""
        verified: list[Verified] = []
        describe, first = self._folder.storage.describe, next(iter(files))
        self._register()

        def verify(path: str) -> None:
            verified.clear()
            try:
                verified.append(self._verify(path, files[path]))
            except CheckpointMismatch as error:
                if path == first:
                    raise
                raise CheckpointMismatch(f"{error}. The newer {describe(first)} is damaged") from error

        steps = {path: head.step for path, head in files.items() if head is not None}
        path = self._job.resuming.newest_usable(
            files, verify, describe, step_of=steps.get if are_complete else None
        )
        self.damaged = list(files)[: list(files).index(str(path))]
        return verified[0]

    def _verify(self, path: str, head: Head | None) -> Verified:
        storage = self._folder.storage
        own = self._state.signature()
        name = storage.describe(path)
        manifest, omissions, data = read_file(storage.read(path), name)
        if head not in (None, manifest.head):
            raise StateError(f"it holds step {manifest.head.step} of quorum {manifest.head.quorum_id}")
        if (saved := manifest.signature.get("shard")) != own["shard"]:
            raise CheckpointMismatch(
                f"{name} was saved by {saved}, but this is {own['shard']}: resume with the same number of ranks per "
                "group, or remove the checkpoints to start over"
            )
        # Groups must agree on the version of torch, but a job may resume with a newer one.
        manifest = replace(manifest, signature=manifest.signature | {"torch": own["torch"]})
        lacking = [
            source
            for source in self._state.sources.values()
            if source.owner is not None and source.name not in manifest.values
        ]
        # These keep their values. They come first, because the script's own functions may restore the same objects.
        values = {source.name: source.capture().values for source in lacking}
        try:
            plan = self._state.plan_load(replace(manifest, values={**values, **manifest.values}))
        except StateError as error:
            raise _mismatch(name, error) from error
        self._report_lacking(name, lacking)
        omitted = self._frozen(name, omissions.frozen) | self._replicated(
            path, manifest.head, omissions.replicated
        )
        parts = [omitted[spec.name] for spec in manifest.tensors if spec.name in omissions]
        return Verified(path, name, manifest.head, plan, Joined([data, *parts]))

    def _report_lacking(self, name: str, lacking: Collection[StateSource]) -> None:
        stored = [source for source in self._state.sources.values() if source not in lacking]
        for source in lacking:
            if not following(stored, [vars(source.owner)]):
                kind = type(source.owner).__name__
                self._job.events.warn(
                    f"{name} has no state for the {kind}, which starts again unless the script advances it",
                    # The script may advance it, or may have added it for this stage of the training.
                    Reservation(
                        Code.STATE_NOT_RESTORED, f"a checkpoint lacked the state of the {kind}", is_guess=True
                    ),
                )

    def _frozen(self, name: str, expected: Mapping[str, str]) -> dict[str, torch.Tensor]:
        """Return the bytes of this rank's own tensors, which must be those that the file ``name`` has omitted."""
        if not expected:
            return {}
        own = {key: entry.local for key, entry in self._state.snapshot().entries if key in expected}
        found = checksums(own)
        for key, checksum in expected.items():
            if found.get(key) != checksum:
                raise CheckpointMismatch(
                    f"{name} omits the frozen tensor {key!r}, and this script gives it other values: load the same"
                    " pretrained weights, seed the model's initialization, or use another folder"
                )
        return {key: gather([tensor]) for key, tensor in own.items()}

    def _replicated(self, path: str, head: Head, names: Collection[str]) -> dict[str, torch.Tensor]:
        """Return the bytes of the tensors that ``path`` leaves to the file of rank 0."""
        if not names:
            return {}
        storage = self._folder.storage
        first = first_file_beside(path)
        manifest, omissions, data = read_file(storage.read(first), storage.describe(first))
        stored = {spec.name: spec for spec in manifest.tensors if spec.name not in omissions}
        if manifest.head != head or not stored.keys() >= set(names):
            raise StateError(f"{storage.describe(first)} is from another save")
        return {name: data[stored[name].offset : stored[name].end] for name in names}


def _mismatch(name: str, error: StateError) -> CheckpointMismatch:
    return CheckpointMismatch(
        f"cannot load {name}: {str(error).replace('the donor', 'the checkpoint')}. Create the model, optimizers, "
        "schedulers, loaders and any DiLoCo or LocalSGD before load_checkpoint, as in the run that saved it, "
        "or use another folder"
    )
