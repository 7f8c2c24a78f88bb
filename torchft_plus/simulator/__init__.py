"""A seeded simulation of whole runs: production code on simulated clocks, threads and networks (docs/contributing.md).

python -m torchft_plus.simulator --seeds 1000        # many schedules of failures
python -m torchft_plus.simulator --seed 17 --trace   # replay one seed, event by event

The faults are partitions, delays and broken connections; deaths, pauses, hangs and duplicates of ranks, groups and the
Lighthouse; lost stores; wrong exit reports; collectives that succeed at only some members; and bad transfers and
replays. Clocks drift by up to 1 % with outages up to the limit (L5), or by 20 % without such outages.
``manager/survivor.py`` and its retained shard are not simulated. At the end, all groups must commit three steps
together within 60 s.

Assumptions and gaps:

- The cluster restarts dead groups.
- The store is never lost while the clock is behind an earlier start. That would reuse quorum ids.
- A lost store with no reachable member may start a second run. A process that was replaced or falsely reported
  dead may extend an abandoned chain. Until such a process learns of this, it is checked against its own chain.
- The announced size of a total loss omits the steps since the last heartbeat.
- A hung group terminates itself after ``busy_timeout_ms``, which is 15 s here (M9). No other group may do so.
- Three mechanisms save time but protect no promise, so the simulator does not notice their removal: the Lighthouse's
  running clock, the overdue state and stored exits.
- 1,000 seeds did not find the planted bug ``boundary_answered_twice``. A unit test of the step core covers it.
"""
