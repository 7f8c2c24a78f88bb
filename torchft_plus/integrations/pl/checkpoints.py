"""The part of the Lightning strategies that saves checkpoints and resumes from them."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import chain, count
from pathlib import Path
from types import MappingProxyType
from typing import Any

from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem

from lighthouse.common import strict_paths
from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.resuming.loading import recognizing_mismatch
from torchft_plus.core.manager.job.resuming.named_start import head_of, named_start_of
from torchft_plus.core.manager.job.saves.calls import RunningSave
from torchft_plus.core.manager.job.saves.storage import storage_at
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.process.verify_orders import is_verifying, remote_refusal
from torchft_plus.integrations.common.job import INTERRUPTED
from torchft_plus.integrations.common.public_sizes import SIZES
from torchft_plus.integrations.common.state_copy import with_own_containers
from torchft_plus.integrations.common.storage import unchanged
from torchft_plus.integrations.pl import interruption
from torchft_plus.integrations.pl.entry import is_within_last_batch, stock_entry
from torchft_plus.integrations.pl.file_names import STAMP_KEY, FileNames, Stamp, step_in
from torchft_plus.integrations.pl.log_versions import Continues
from torchft_plus.integrations.pl.manual import COPY
from torchft_plus.integrations.pl.plateau import Monitors
from torchft_plus.migrations.checkpoint_folders import SHARED_VERSION

PROGRESS_KEY = "torchft_plus"
_Base: Any = object
"""A placeholder for the strategy class that follows the mixin in the MRO."""


class Checkpointing(_Base):
    """A base of ``FaultTolerant``, whose job, loader and trainer it uses."""

    _wants_last = False
    """``fit`` was called with ``ckpt_path="last"``."""
    _continues = Continues.NONE
    _file_names: FileNames
    _monitors: Monitors | None = None
    _resumed: dict[str, Any] | None = None
    """The progress of the loaded checkpoint, until training starts."""
    _unfinished: Mapping[str, Any] | None = None
    """The loaded checkpoint's state of the fit loop, if it may lack code that follows its last batch."""
    _closed_epochs = 0
    """The epochs whose ``on_train_epoch_end`` the loaded checkpoint includes. Lightning may count one more when it resumes."""
    _has_workers = False
    """Whether the script's training loader has worker processes."""
    _last_written = False
    """Whether this group has written the last checkpoint that was due. Otherwise no older one is removed."""
    _upload: Future[Any] | None = None
    """The last write of an ``AsyncCheckpointIO``."""
    _newest_path: Path | None = None
    """The place of the last save, unless that is written in place."""
    _saved_step = -1
    """The last step of which this group has begun a write. Further files of that step queue behind it."""
    _best_paths: Mapping[int, str] = {}
    """For each ``ModelCheckpoint``, its ``best_model_path`` after the last save that was not skipped."""

    _replaced: list[Any] | None = None
    """If this group has left its last save to the writer, the checkpoints to remove should it take that save over."""
    _scores: Mapping[tuple[int, str], float] = MappingProxyType({})
    """By the index of its ``ModelCheckpoint`` and its path, the metric of each checkpoint that has been among the best."""

    # --- saving ---

    @property
    def _savers(self) -> list[Any]:
        return self._callbacks("ModelCheckpoint")

    @property
    def _is_over(self) -> bool:
        job = self._job
        loader = self._loader
        return (
            job.finished or job.stopping or (loader is not None and job.manager.started and loader.is_over())
        )

    def save_checkpoint(self, checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Save if this is the writer group. After the last step the others wait, and one takes over if it fails."""
        self._save_to(checkpoint, *args, **kwargs)

    def _save_to(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        storage, write_files = self._job.storage, super().save_checkpoint
        in_background = self._package.pytorch("plugins.io.AsyncCheckpointIO")
        refuse_unsafe_path(filepath)
        path = self._path_to_stage(filepath)
        staging = path and storage.staging(path)
        self._newest_path = path
        step = self._job.manager.current_step()
        monitored = self._monitors.for_checkpoint() if self._monitors else {}
        if self._fitting:
            monitored |= interruption.for_checkpoint(self._trainer, checkpoint)
        stamp = self._stamp_for(filepath)
        replaced: list[Any] = []
        # It may take the save over when the next step has changed these.
        if not self._job.manager.is_writer_group():
            checkpoint = with_own_containers(checkpoint)
        is_resumable = "optimizer_states" in checkpoint
        of_manual_loop = self._manual.for_checkpoint() if self._manual is not None and is_resumable else {}

        def write(save: RunningSave) -> None:
            self._saved_step = step
            save.resumable = is_resumable
            content = checkpoint | {
                PROGRESS_KEY: save.progress | monitored | of_manual_loop | self._job.interruption() | stamp
            }
            if staging is None:
                io = self.checkpoint_io
                save.paths = [] if "://" in str(filepath) else [os.path.abspath(filepath)]
                try:
                    write_files(content, filepath, storage_options)
                except Exception as error:
                    # The plugin's thread may have failed already. _raise_error_of reports that.
                    if not (isinstance(io, in_background) and error is io._error):
                        raise
                if save.is_writer and isinstance(io, in_background):
                    save.background = self._upload = _after_uploads(io, partial(_raise_error_of, io))
                return
            with storage.together():
                write_files(content, str(staging.path), storage_options)

        def remove_replaced() -> None:
            for old in replaced:
                self._remove(old)

        name = str(filepath)
        last = self._is_over
        is_replaced_later = is_best = False
        for index, saver in enumerate(self._savers):
            # A file's name, and whether it is among the best, may depend on a group's own training metrics.
            if filepath == saver.last_model_path:
                name = f"last checkpoint {index}"
                is_replaced_later = True
            elif filepath == saver.best_model_path or filepath in saver.best_k_models:
                name = f"checkpoint {index}"
                last = None if last and saver.monitor else last
                # The best checkpoint, and the target of a link, must exist.
                is_replaced_later = not saver.monitor and saver.save_last != "link"
                is_best = filepath == saver.best_model_path and saver.monitor not in (None, "step", "epoch")
                if filepath in saver.best_k_models:
                    self._scores = {**self._scores, (index, filepath): float(saver.best_k_models[filepath])}
        is_in_background = isinstance(self.checkpoint_io, in_background)
        periodic = is_replaced_later and is_in_background and step != self._saved_step
        if is_resumable:
            named_start_of(self._job.manager).saving(filepath, self._job.manager.last_commit())
        self._last_written = storage.save_staged(
            name,
            staging,
            write,
            last,
            after_commit=remove_replaced,
            resumes_by_itself=True,
            periodic=periodic,
            omits=(COPY,),
            decides_output=is_best and not is_in_background,
        )
        if periodic and not last and self._job.services.writer.is_writer_group and step != self._saved_step:
            for index, saver in enumerate(self._savers):
                if saver.best_model_path == filepath:  # The next save then removes the file that exists.
                    saver.best_model_path = self._best_paths.get(index, filepath)
        else:
            self._best_paths = {index: saver.best_model_path for index, saver in enumerate(self._savers)}
        # A takeover does not move a link, whose target must therefore stay.
        has_link = any(saver.save_last == "link" for saver in self._savers)
        self._replaced = None if has_link or self._job.manager.is_writer_group() else replaced

    def _stamp_for(self, filepath: Any) -> dict[str, str]:
        """Return the entry with the stamp of a ``ModelCheckpoint``'s file. The script's own saves have none."""
        for index, saver in enumerate(self._savers):
            is_last = filepath == saver.last_model_path
            if is_last or filepath == saver.best_model_path or filepath in saver.best_k_models:
                head = self._job.manager.last_commit()
                return {STAMP_KEY: Stamp(self._file_names.launch, head, index, is_last).text()}
        return {}

    def _is_name_taken(self, saver: Any, filepath: str) -> bool:
        """Answer ``ModelCheckpoint.file_exists``. Call on all ranks."""
        if filepath == saver.last_model_path or filepath in saver.best_k_models:
            return True
        job = self._job
        has_stamps = type(self.checkpoint_io) is self._package.pytorch("plugins.io.TorchCheckpointIO")
        index = self._savers.index(saver)
        return job.services.group.from_leader(
            partial(self._file_names.is_taken, filepath, index, job.manager.last_commit(), has_stamps)
        )

    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint that a newer one has replaced, unless that could not be written."""
        if self._last_written and self.is_global_zero:
            self._remove(filepath)
        elif self._replaced is not None:
            self._replaced.append(filepath)

    def _remove(self, filepath: Any) -> None:
        self._job.services.saves.files.pruned(filepath)
        remove = partial(super().remove_checkpoint, filepath)
        upload = self._upload
        if upload is not None:
            _after_uploads(self.checkpoint_io, lambda: upload.exception() or remove())
        elif (path := self._path_to_stage(filepath)) is not None and strict_paths.is_dir(path):
            self._job.storage.staging(self._newest_path or path).delete(path)
        else:
            try:
                remove()
            except OSError as error:
                self._job.storage.warn(f"the old checkpoint {filepath} could not be removed ({error})")

    def _replace_missing_best(self) -> None:
        """After training, make a ``best_model_path`` that was never written name the best checkpoint that exists."""
        for index, saver in enumerate(self._savers):
            if not (saver.monitor and saver.best_model_path) or _may_exist(saver.best_model_path):
                continue
            known = {path: score for (owner, path), score in self._scores.items() if owner == index}
            known |= {path: float(score) for path, score in saver.best_k_models.items()}
            if not (found := [path for path in known if _may_exist(path)]):
                continue
            best = sorted(found, key=known.__getitem__, reverse=saver.mode == "max")[0]
            if self._job.manager.is_writer_group():
                self._job.storage.warn(
                    f"the best checkpoint {saver.best_model_path} is missing, so best_model_path is {best}"
                )
            saver.best_model_path = best
            saver.best_model_score = saver.best_model_score.new_tensor(known[best])

    def _path_to_stage(self, filepath: Any) -> Path | None:
        """Return the local path to write beside, or None for object storage and for a plugin's own files."""
        filesystem, path = url_to_fs(str(filepath))
        plain_io = self._package.pytorch("plugins.io.TorchCheckpointIO")
        is_plain = isinstance(filesystem, LocalFileSystem) and type(self.checkpoint_io) is plain_io
        return Path(path) if is_plain else None

    def _save_last(self) -> None:
        """Write the file of ``save_last``, under a name that no other run has taken."""
        savers = sorted(self._savers, key=lambda saver: not saver.save_last)
        if not savers:
            return
        saver = savers[0]
        is_overwritten = saver.save_last and not saver._enable_version_counter
        for version in chain([None], count(saver.STARTING_VERSION)):
            path = saver.format_checkpoint_name({}, saver.CHECKPOINT_NAME_LAST, ver=version)
            if is_overwritten or path == saver.last_model_path or not self._is_name_taken(saver, path):
                saver.last_model_path = path
                self._trainer.save_checkpoint(path)
                return

    # --- loading ---

    def _select(self, select: Any, connector: Any, stage: Any, path: Any, *args: Any, **kwargs: Any) -> Any:
        self._wants_last = stage == "fit" and path == "last"
        if self._wants_last:  # An unchanged script gets a new version, as in the stock job.
            self._continues = Continues.SHARED if SIZES.is_enabled else Continues.NEWEST
        elif f"/{SHARED_VERSION}/checkpoints/" in str(path):
            self._continues = Continues.SHARED
        return None if self._wants_last else select(connector, stage, path, *args, **kwargs)

    def _own_checkpoints(self, path: Any) -> list[str]:
        """Return the checkpoints that an autosave has noted, unless the script asks for the newest itself."""
        own = list(self._job.services.resuming.run_checkpoints.noted_checkpoints())
        finds_last = self._wants_last and any(saver.save_last for saver in self._savers)
        return [] if finds_last or (path and own and os.path.abspath(path) == own[0]) else own

    def _resume(self, start: Callable[..., None], path: Any = None, *args: Any, **kwargs: Any) -> None:
        """Load the named checkpoint or the newest intact one, or else rely on the other groups."""
        connector = self._trainer._checkpoint_connector
        storage = self._job.storage
        if self._fitting:
            self._job.note_start(self._trainer.lightning_module)
        own = self._own_checkpoints(path) if self._fitting else []
        if not self._fitting or not (path or self._wants_last or own):
            with storage.within_group():
                start(path, *args, **kwargs)
            return

        def head_in(candidate: str) -> Head:
            file = os.path.join(candidate, "meta.pt") if strict_paths.is_dir(candidate) else candidate
            return head_of(self.checkpoint_io.load_checkpoint(file, **kwargs)[PROGRESS_KEY])

        def load(candidate: str) -> None:
            with unchanged(Path(candidate), "meta.pt"):  # A sharded checkpoint is a folder.
                start(candidate, *args, **kwargs)
            if own:
                self._job.services.resuming.run_checkpoints.require_noted(
                    connector._loaded_checkpoint.get(PROGRESS_KEY, {})
                )
            # A user who names a checkpoint may want to keep the later ones.
            if own or storage.is_replaced or not path:
                progress = connector._loaded_checkpoint.get(PROGRESS_KEY, {})
                self._file_names.resumes(progress.get(STAMP_KEY, ""))

        savers = self._savers
        folder = Path(savers[0].dirpath or "") if savers and not path else None
        named = str(path) if path and not own else None
        # The next launch may get another version of the logger.
        outputs = [
            re.sub(r"/version_\d+/checkpoints$", "", str(one.dirpath)) for one in savers[:1] if one.dirpath
        ]
        chosen = storage.resume(
            load, lambda: own or _last_checkpoints(savers), folder, named, head_in, step_in, outputs
        )
        if chosen is None:
            _forget_checkpoint(connector)
            if not (storage.from_peers or any(saver.save_last for saver in savers)):
                storage.warn(
                    'ckpt_path is "last", but no ModelCheckpoint has save_last, so training starts from step 0'
                )
            elif not storage.from_peers and folder and re.fullmatch(r"version_[1-9]\d*", folder.parent.name):
                storage.warn(
                    f'ckpt_path is "last", but {folder} has no checkpoint, so training starts from step 0: to continue '
                    "an earlier version, give the logger that version"
                )

    def _restore_model(self, restore: Callable[[], None]) -> None:
        """Load the weights of the chosen checkpoint and, if they fit, the run's progress."""
        connector = self._trainer._checkpoint_connector
        fit_loop = self._trainer.fit_loop
        checkpoint = connector._loaded_checkpoint
        if not (self._fitting and checkpoint):
            restore()
            return
        if not self._job.storage.load_more(self._trainer.ckpt_path, restore):
            _forget_checkpoint(connector)
            return
        if loops := checkpoint.get("loops"):
            self._closed_epochs = loops["fit_loop"]["epoch_progress"]["current"]["processed"]
        if PROGRESS_KEY in checkpoint:
            self._resumed = checkpoint[PROGRESS_KEY]
            self._job.load_progress(self._resumed)
            self._unfinished = interruption.unfinished_loops(checkpoint)
            is_unfinished = self._unfinished is not None and interruption.acts_between_batches(self._trainer)
            if is_unfinished or INTERRUPTED in checkpoint[PROGRESS_KEY]:
                fit_loop.run = partial(interruption.run_even_if_done, fit_loop)
        else:  # The position follows from Lightning's counters and the loader, which come later.
            fit_loop.run = partial(self._run_from_stock, partial(type(fit_loop).run, fit_loop))

    def _restore_optimizers(self, restore: Callable[[], None]) -> None:
        with recognizing_mismatch(self._trainer.ckpt_path):
            restore()

    def _run_from_stock(self, run: Callable[[], None]) -> None:
        """Run the fit loop from a checkpoint that Lightning has written without this strategy."""
        trainer = self._trainer
        job = self._job
        fit_loop = self._trainer.fit_loop
        is_stateful = bool(fit_loop._combined_loader_states_to_load)
        fit_loop._combined_loader_states_to_load = []  # They are those of rank 0's loader.
        fit_loop.setup_data()
        progress: dict[str, Any] = {"batches": fit_loop.epoch_loop.batch_progress.total.processed}

        def locate() -> None:
            length = self._package.fabric("utilities.data.sized_len")(job.loader)
            entry = stock_entry(trainer, length, self._has_workers, is_stateful)
            progress.update(job.progress_at(trainer.global_step, entry))

        if job.storage.load_more(trainer.ckpt_path, locate):
            self._resumed = progress
            self._closed_epochs += is_within_last_batch(trainer)
            job.load_progress(progress)
        run()


def refuse_unsafe_path(path: Any) -> None:
    """``Path`` turns a URL into a local path, and so does ``ModelCheckpoint`` with ``file://``. ``verify`` needs a local one."""
    if is_verifying() and not isinstance(url_to_fs(str(path))[0], LocalFileSystem):
        raise SettingsError(remote_refusal("checkpoints at a URL"))
    if found := re.search(r"(?:^|/)([a-z][a-z0-9]+:)/(?!/)", str(path)):
        raise SettingsError(
            f"the checkpoint path {str(path)!r} is a URL that has become a local folder named {found[1]!r}: pass a URL as "
            "a string, and a local folder without file://"
        )


def _may_exist(location: str) -> bool:
    with suppress(OSError):
        storage, path = storage_at(location)
        return storage.is_file(path) or storage.is_dir(path)
    return True


def _last_checkpoints(savers: list[Any]) -> list[str]:
    """Return the candidates for ``ckpt_path="last"``: the files that Lightning would consider, then the others beside them."""
    found: dict[str, tuple[bool, Any]] = {}
    for saver in savers:
        filesystem, _ = url_to_fs(str(saver.dirpath))
        storage, folder = storage_at(str(saver.dirpath))
        for name in storage.names(folder):
            is_last = name.startswith(saver.CHECKPOINT_NAME_LAST)
            is_wanted = is_last or (saver.save_last and not saver.save_weights_only)
            if is_wanted and name.endswith(saver.FILE_EXTENSION):
                path = f"{folder}/{name}"
                with suppress(FileNotFoundError):  # The writer has removed it.
                    found[storage.describe(path)] = is_last, filesystem.modified(path)
    return sorted(found, key=found.__getitem__, reverse=True)


def _forget_checkpoint(connector: Any) -> None:
    connector._ckpt_path = None
    connector._loaded_checkpoint = {}


def _after_uploads(io: Any, function: Callable[[], object]) -> Future[Any]:
    """Run ``function`` on the one thread of an ``AsyncCheckpointIO``, after its writes so far."""
    io._ensure_setup()
    return io._executor.submit(function)


def _raise_error_of(io: Any) -> None:
    """Raise the plugin's error once. The plugin would raise it in every later save."""
    error = io._error
    io._error = None
    if error is not None:
        raise error
