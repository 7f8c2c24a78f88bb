"""Drops batches from a pass over a loader, also those whose reading raises.

A read that raises counts as one batch, and the pass continues with the next row. No loader does that by itself: a
generator that has raised is finished, torch's workers lose count of their batches, and Grain stays at the row.
"""

from __future__ import annotations

import inspect
import itertools
import logging
import pickle
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NoReturn

from torch._utils import ExceptionWrapper
from torch.utils.data import DataLoader, _DatasetKind

from torchft_plus.core.config.skip_data import KEY
from torchft_plus.core.data.sources.closing import one_pass
from torchft_plus.core.manager.job.bad_batches import may_pass
from torchft_plus.core.manager.job.saves.storage_errors import cause_of
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.process.object_graph import walk
from torchft_plus.core.process.patching import replaced

logger = logging.getLogger(__name__)

_STUCK = "the loader's state does not advance beyond the row"
_HAS_PASSED = "the row does not raise again, so another reader would drop other rows"


@contextmanager
def dropping_pass(
    loader: Any, start: int, dropped_at: Callable[[int], int], on_failure: Callable[[int], None]
) -> Generator[Iterator[Any]]:
    """Like ``one_pass``, without the dropped batches. They have no position.

    Args:
        loader: any iterable.
        start: the position of its next batch.
        dropped_at: returns how many batches are dropped before the one at a position.
        on_failure: called with that position if one of them has raised.
    """
    with ExitStack() as stack:
        if getattr(loader, "num_workers", 0) and isinstance(loader, DataLoader):
            with replaced(loader, worker_init_fn=partial(_begin_worker, loader.worker_init_fn)):
                batches = stack.enter_context(one_pass(loader))
        else:
            source: Any = loader
            batches: Any = stack.enter_context(one_pass(source))
            if hasattr(batches, "_dataset_fetcher"):
                _guard(batches._dataset_fetcher)
            else:
                batches = _Surviving(source, batches)
        yield _kept(batches, start, dropped_at, on_failure)


def _kept(
    batches: Iterator[Any], start: int, dropped_at: Callable[[int], int], on_failure: Callable[[int], None]
) -> Iterator[Any]:
    for position in itertools.count(start):
        for dropped in itertools.islice(batches, dropped_at(position)):
            if isinstance(dropped, _Failure):
                dropped.pass_over()
                on_failure(position)
        try:
            batch = next(batches)
        except StopIteration:
            return
        if isinstance(batch, _Failure):
            batch.reraise()
        yield batch


class _Failure:
    """Takes the place of a batch that has raised. Create it in the handler. It may be sent from a worker."""

    def __init__(self, error: Exception, obstacle: str) -> None:
        self.error: Exception | None = error
        self._in_worker = ExceptionWrapper(where="in a DataLoader worker")
        self._cause = cause_of(error)
        self._may_pass = obstacle == _HAS_PASSED or may_pass(error)
        self._obstacle = obstacle
        """Why the loader cannot continue, or an empty string."""

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"error": None}

    def pass_over(self) -> None:
        """Raise unless the pass can continue, and the next group that reads it would get the same error."""
        if self._may_pass or self._obstacle:
            self.reraise(is_dropped=True)
        logger.warning("a batch that %s drops has raised %s", KEY, self._cause)

    def reraise(self, is_dropped: bool = False) -> NoReturn:
        """Raise the loader's error, or say why dropping the batch does not help."""
        if not self._may_pass and (self._obstacle == _STUCK or (is_dropped and self._obstacle)):
            raise SettingsError(
                f"fault_tolerance.{KEY} cannot get past {self._cause}, because {self._obstacle}. Repair or filter"
                " out that row, and launch again"
            ) from self.error
        if self.error is None:
            self._in_worker.reraise()
        assert self.error is not None
        raise self.error


class _Reviver:
    """Starts a new generator over ``source`` after the row at which its last one has raised."""

    def __init__(self, source: Any) -> None:
        self._source = source
        self._last_state = self._pickled_state()
        """From before the first read, and then from the last revival."""

    def _pickled_state(self) -> bytes | None:
        try:
            return pickle.dumps(self._source.state_dict())
        except (AttributeError, TypeError, pickle.PicklingError):
            return None

    def prepare(self) -> str:
        """Make the next iteration of the source continue. Return why that is impossible, or an empty string."""
        source = self._source
        if self._pickled_state() is None:
            return f"{type(source).__name__} is a generator, and has no state_dict from which to continue"
        state = source.state_dict()
        is_of_torchtitan = any(base.__module__.startswith("torchtitan.") for base in type(source).__mro__)
        if is_of_torchtitan and "sample_idx" in state:  # Its datasets count a row only after processing it.
            state["sample_idx"] += 1
        pickled = pickle.dumps(state)
        if pickled == self._last_state:
            return _STUCK
        self._last_state = pickled
        source.load_state_dict(state)
        return ""


def _has_finished(iterator: object) -> bool:
    return inspect.isgenerator(iterator) and inspect.getgeneratorstate(iterator) == inspect.GEN_CLOSED


# --- torch's and torchdata's loaders ---


def _begin_worker(stock: Callable[[int], object] | None, worker: int) -> None:
    kinds: Any = _DatasetKind
    create = kinds.create_fetcher
    kinds.create_fetcher = staticmethod(lambda *given, **named: _guard(create(*given, **named)))
    if stock is not None:
        stock(worker)


def _guard(fetcher: Any) -> Any:
    """Make ``fetcher`` return a ``_Failure`` instead of raising, so that the loader above it counts a batch."""
    fetch = fetcher.fetch
    reviver = (
        _Reviver(fetcher.dataset) if inspect.isgenerator(getattr(fetcher, "dataset_iter", None)) else None
    )

    def guarded(indices: object) -> object:
        try:
            return fetch(indices)
        except StopIteration:
            raise
        except Exception as error:  # noqa: BLE001 - ``_kept`` raises it again.
            obstacle = ""
            if reviver is not None and _has_finished(fetcher.dataset_iter):
                obstacle = reviver.prepare()
                fetcher.dataset_iter = iter(() if obstacle else fetcher.dataset)
            return _Failure(error, obstacle)

    fetcher.fetch = guarded
    return fetcher


# --- Grain's, and any other loader ---


class _Surviving(Iterator[Any]):
    """Returns a ``_Failure`` where ``batches``, the iterator of ``loader``, raises."""

    def __init__(self, loader: Any, batches: Iterator[Any]) -> None:
        self._loader = loader
        self._batches = batches
        # torchtitan's loader keeps its iterator, which a subclass may read from a generator.
        self._grain = next(
            (one for one in (batches, getattr(loader, "_iterator", None)) if _parents(one)), None
        )
        self._reviver = _Reviver(loader) if self._grain is None and inspect.isgenerator(batches) else None

    def __next__(self) -> Any:
        try:
            return next(self._batches)
        except StopIteration:
            raise
        except Exception as error:  # noqa: BLE001 - ``_kept`` raises it again.
            obstacle = ""
            if self._grain is not None:
                obstacle = _advance_grain(self._grain)
            elif self._reviver is not None:
                obstacle = self._reviver.prepare()
            if _has_finished(self._batches):
                self._batches = iter(() if obstacle else self._loader)
            return _Failure(error, obstacle)


def _parents(iterator: Any) -> list[Any]:
    return list(getattr(iterator, "_parents", ()))


def _advance_grain(last: Any) -> str:
    """Move each indexed source before ``last`` past a row that raises. Return why that is impossible, or an empty string.

    A stream needs nothing, because it has handed over the row on which a later stage has raised.
    """
    for iterator in walk([last], _parents):
        if any(map(_has_finished, vars(iterator).values())):
            return "the stream itself has raised, which ends its pass"
        if hasattr(iterator, "_map_parent"):
            index = iterator.get_state()["next_index"]
            try:
                iterator._map_parent[index]
            except Exception:  # noqa: BLE001 - This runs the user's processors.
                index = min(index + 1, len(iterator._map_parent))
            else:
                has_lost_row = iterator._next_buffered_index - len(iterator._buffer) != index
                if has_lost_row:
                    return _HAS_PASSED
            iterator.set_state({"next_index": index})  # This also drops the rows that it has read ahead.
    return ""
