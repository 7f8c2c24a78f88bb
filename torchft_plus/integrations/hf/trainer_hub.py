"""Trainer's uploads to the Hugging Face Hub, in a job whose writer can change."""

from __future__ import annotations

from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any, cast

from huggingface_hub.utils import DEFAULT_IGNORE_PATTERNS  # pyright: ignore[reportPrivateImportUsage]

from torchft_plus.core.manager.job.folders.staging import HIDDEN_FILES
from torchft_plus.core.manager.job.saves.calls import RunningSave
from torchft_plus.core.manager.job.saves.storage_errors import cause_of
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.process.verify_orders import is_verifying, remote_refusal
from torchft_plus.integrations.common.job import Job

_Base: Any = object


class HubUploads(_Base):
    """The part of ``FaultTolerantMixin`` that uploads."""

    _job: Job

    def init_hf_repo(self, *args: Any, **kwargs: Any) -> Any:
        if is_verifying():
            raise SettingsError(remote_refusal("the Hub repository of push_to_hub"))
        return super().init_hf_repo(*args, **kwargs)

    def push_to_hub(self, *args: Any, **kwargs: Any) -> Any:
        """Upload the model if this is the writer, and else return None. After training, another group takes over if it fails."""
        push, results = partial(super().push_to_hub, *args, **kwargs), list[Any]()
        _ignore_unfinished_saves()
        if self._job.storage.active:  # It is part of save_model().
            return push()

        def write(save: RunningSave) -> None:
            save.resumable = False
            results.append(result := push())
            if isinstance(result, Future):
                save.background = cast("Future[Any]", result)

        self._save_output("push_to_hub", write)
        return results[0] if results else None

    def _push_from_checkpoint(self, checkpoint_folder: str) -> None:
        # Trainer calls this while the checkpoint is still in its hidden folder.
        if not self._staged_in:
            super()._push_from_checkpoint(checkpoint_folder)

    def _push_checkpoint(self, folder: Path) -> None:
        """Begin to upload a complete checkpoint. As in Trainer, a failed upload does not stop the training."""
        _ignore_unfinished_saves()
        try:
            if self.hub_model_id is None:  # This process was not the writer when it began.
                self.init_hf_repo()
            self._push_from_checkpoint(str(folder))
        except Exception as error:  # noqa: BLE001 - The HTTP clients' errors have no common base.
            self._job.storage.warn(f"{folder.name} was saved, but not uploaded ({cause_of(error)})")

    def _finish_current_push(self) -> None:
        if getattr(self, "push_in_progress", None) is not None:
            with self._job.manager.busy("saving"):
                super()._finish_current_push()


def _ignore_unfinished_saves() -> None:
    """Uploads list ``output_dir`` later, in a thread. By then it may hold the next save, or that of a dead writer."""
    if HIDDEN_FILES not in DEFAULT_IGNORE_PATTERNS:
        DEFAULT_IGNORE_PATTERNS.append(HIDDEN_FILES)
