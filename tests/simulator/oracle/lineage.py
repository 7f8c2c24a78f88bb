"""The chain of committed heads, one per step, and how it forks after a total loss."""

from __future__ import annotations

from lighthouse.common.messages import Head

Key = tuple[int, int, str]


def key_of(head: Head) -> Key:
    """Return a key that identifies a head. The digest matters only at step 0."""
    return (head.step, head.quorum_id, head.digest if head.step == 0 else "")


class Lineage:
    """One chain of commits. After a total loss, training continues in a new chain that shares a prefix with this one."""

    def __init__(self, heads: dict[int, Head] | None = None) -> None:
        self.head_of_step: dict[int, Head] = dict(heads or {})

    @property
    def last_step(self) -> int:
        """The newest committed step."""
        return max(self.head_of_step, default=0)

    def has(self, head: Head) -> bool:
        """Return True if ``head`` was committed in this chain. Every head at step 0 belongs to every chain."""
        here = self.head_of_step.get(head.step)
        return head.step == 0 or (here is not None and key_of(here) == key_of(head))

    def follows(self, head: Head) -> bool:
        """Return True if ``head`` is at the chain's next step."""
        return head.step == self.last_step + 1

    def extend(self, head: Head) -> None:
        """Append a committed head."""
        if head.step > 0:
            self.head_of_step[head.step] = head

    def until(self, base: Head) -> Lineage:
        """Return a copy of this chain that ends at ``base``."""
        heads = {step: head for step, head in self.head_of_step.items() if step <= base.step}
        return Lineage(heads)
