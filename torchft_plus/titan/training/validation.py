"""Divides a validation among the groups. Its parts are the virtual groups, so it covers the stock job's batches once."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.exits.exits import evaluations_of
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.state.model.digest import combine, host_digest, plain
from torchft_plus.core.state.model.side_effects import BufferCopies, buffers_unchanged
from torchft_plus.titan.metrics.combining import Part, combined
from torchft_plus.titan.metrics.handover import Handover
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import VirtualGroup
from torchft_plus.titan.training.metrics import report_loss


@dataclass(frozen=True, slots=True)
class _Result:
    """One group's ``Part``, as it is sent to the others."""

    tokens: float
    metrics: dict[str, float]
    buffers: str
    """A digest of the persistent buffers that the part has left, or an empty string if it has changed none."""


class Validations:
    """One rank's part in the job's validations.

    Args:
        context: The rank's context.
        parts: Returns the number of virtual groups, or 1 if each group validates by itself.
    """

    def __init__(self, context: Context, parts: Callable[[], int]) -> None:
        self._context = context
        self._parts = parts
        self._reported: set[Reservation] = set()
        self.identity = context.loaders.identity

    @property
    def is_divided(self) -> bool:
        """Whether the stock job has ranks that a single group lacks."""
        return self._parts() > 1

    def batch_read(self) -> None:
        """Call before each batch is computed. Raises ``Left`` if the group leaves here."""
        evaluations_of(self._context.manager).between_batches()

    def share(self, compute: Callable[[VirtualGroup], Part]) -> dict[str, float]:
        """Return the metrics of the whole validation. Collective, and all groups that hold the state make this call.

        If the forwards change persistent buffers, all groups end with those that the first part leaves.

        Args:
            compute: Validates with one virtual group's data. Returns this rank's tokens, and the group's metrics.

        Raises:
            ValueError: No token counts in the loss.
        """
        manager = self._context.manager
        parts = self._parts()
        job = job_of(manager)
        models = self._context.port.model_parts
        last_buffers: dict[str, BufferCopies | None] = {}
        """What the last part that was computed here has left in this rank's buffers, by the group's digest."""

        def result_of(index: int) -> str:
            with buffers_unchanged(models, only_persistent=True) as before:
                own = compute(VirtualGroup(index, parts))
                after = BufferCopies(models, only_persistent=True) if before.differ() else None
            result = self._of_group(own, after)
            last_buffers.clear()
            last_buffers[result.buffers] = after
            return json.dumps(asdict(result))

        if manager.quorum_size() > 1:
            # A group can leave only between two batches, so one that was asked to must not wait.
            texts = job.peers.share_work("validation", parts, result_of, evaluations_of(manager).is_asked)
        else:
            texts = [result_of(index) for index in range(parts)]
        results = [_Result(**json.loads(text)) for text in texts]
        if digest := results[0].buffers:
            # Each rank of the stock job computes one part, however many this group has.
            if digest not in last_buffers:
                result_of(0)
            for after in filter(None, last_buffers.values()):
                after.put_back()
        if len({result.buffers for result in results}) > 1:
            self._report_other_buffers()
        counted = [Part(result.tokens, result.metrics) for result in results if result.tokens]
        if not counted:
            raise ValueError("all labels of the validation are masked: check its dataset, or raise its steps")
        return combined(counted)

    def _report_other_buffers(self) -> None:
        reservation = Reservation(Code.BUFFERS_DIFFER, "a validation has left other buffers on each rank")
        if reservation not in self._reported:
            self._reported.add(reservation)
            text = (
                "a validation changes persistent buffers by each rank's data, so the stock job's ranks differ afterwards."
                " All groups continue with those of the first: change buffers only if module.training is set"
            )
            self._context.report(reservation, text, is_trained=True)

    def report_own_validation(self, name: str, is_known: bool) -> None:
        """Report once that the validator ``name`` has computed figures without the other groups.

        Args:
            name: Its class.
            is_known: Whether it has logged a loss over data that is split by rank, which is not the stock job's.
        """
        cause = f"{name} has a validation of its own, which covers the ranks of one group"
        if (
            reservation := Reservation(Code.VALIDATION_DIFFERS, cause, is_guess=not is_known)
        ) in self._reported:
            return
        self._reported.add(reservation)
        text = f"{cause}. Compute the loss in super().validate of torchtitan's Validator, which the groups divide"
        self._context.report(reservation, text, is_trained=True)

    def check_resumed_step(self, is_due: Callable[[int], bool], name: str) -> None:
        """Have a reservation given if the metric ``name`` of the step that the run resumes from is lost.

        A step is validated after its checkpoint is written, and a resumed run begins with the next step.
        """

        def check(handover: Handover) -> None:
            step = handover.term.start_step
            if handover.lacks_resumed_value(name) and is_due(step):
                text = f"{handover.sink} lacks the validation of step {step}, from which the run resumed"
                report_loss(self._context, Reservation(Code.METRICS_LOST, text))

        for shared_logger in self._context.shared_loggers:
            shared_logger.on_handover.append(check)

    def _of_group(self, own: Part, changed: BufferCopies | None) -> _Result:
        """Combine the ranks' results into the group's.

        Only the last stage of a pipeline has the loss, and only data-parallel ranks have different tokens.
        """
        layout = self._context.port.layout
        digest = 0 if changed is None else host_digest([plain(value).cpu() for value in changed.values])
        answers = job_of(self._context.manager).group.exchange(
            [asdict(own) if layout.has_loss else None, digest]
        )
        ranks = [Part(**part) for part, _ in answers if part is not None]
        digests = [digest for _, digest in answers]
        tokens = sum(rank.tokens for rank in ranks) / (layout.cp * layout.tp)
        return _Result(tokens, ranks[0].metrics, f"{combine(digests):x}" if any(digests) else "")
