"""Divides a validation among the groups. Its parts are the virtual groups, so it covers the stock job's batches once."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.exits.exits import evaluations_of
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.titan.metrics.combining import Part, combined
from torchft_plus.titan.metrics.handover import Handover
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import VirtualGroup
from torchft_plus.titan.training.metrics import report_loss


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

        Args:
            compute: Validates with one virtual group's data. Returns this rank's tokens, and the group's metrics.

        Raises:
            ValueError: No token counts in the loss.
        """
        manager = self._context.manager
        parts = self._parts()
        job = job_of(manager)

        def result_of(index: int) -> str:
            return json.dumps(asdict(self._of_group(compute(VirtualGroup(index, parts)))))

        if manager.quorum_size() > 1:
            # A group can leave only between two batches, so one that was asked to must not wait.
            results = job.peers.share_work("validation", parts, result_of, evaluations_of(manager).is_asked)
        else:
            results = [result_of(index) for index in range(parts)]
        counted = [part for result in results if (part := Part(**json.loads(result))).tokens]
        if not counted:
            raise ValueError("all labels of the validation are masked: check its dataset, or raise its steps")
        return combined(counted)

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

    def _of_group(self, own: Part) -> Part:
        """Combine the ranks' results into the group's.

        Only the last stage of a pipeline has the loss, and only data-parallel ranks have different tokens.
        """
        layout = self._context.port.layout
        answers = job_of(self._context.manager).group.exchange(asdict(own) if layout.has_loss else None)
        ranks = [Part(**answer) for answer in answers if answer is not None]
        return Part(sum(rank.tokens for rank in ranks) / (layout.cp * layout.tp), ranks[0].metrics)
