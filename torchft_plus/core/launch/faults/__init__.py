"""Plans and schedules the faults that the launcher injects (docs/fault-injection.md)."""
