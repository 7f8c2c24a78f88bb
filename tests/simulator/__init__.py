"""A seeded simulation of whole runs: production code on simulated clocks, threads and networks (docs/contributing.md).

PYTHONPATH=tests python -m simulator --seeds 1000        # many schedules of failures
PYTHONPATH=tests python -m simulator --seed 17 --trace   # replay one seed, event by event

The faults are partitions, delays and broken connections; deaths, pauses, hangs and duplicates of ranks, groups and the
Lighthouse; lost stores; wrong exit reports; orders during a stall; collectives that succeed at only some members;
bad transfers and replays; restarted groups that compute other gradients; gradients that are not finite; and halts.
Clocks drift by up to 1 % with outages up to the limit (L5), or by 20 % without such outages.
``core/manager/surviving_rank.py`` and its retained shard are not simulated.

The profiles "nics" and "fabric" add lasting faults of the data network, while the management network stays healthy. Such
a fault cuts off a rank, a group, a pair of groups, half of the groups or all. It shows as an error that names no peer, as a
failed or hanging build, or as silence. It ends with the process, stays with the host, or passes. The launcher restarts a
suspect once, and then moves it if a host is spare.

Liveness is checked in every profile, from the end of the fault phase, while those lasting faults are still in force. If
enough healthy groups can reach each other and one of them holds the newest state, they must commit within 15 times
``timeout_ms`` plus 10 s of the last commit or change of the faults. If only the network prevents that, the run must save
and end within that bound after the limit of rule L18. Then the lasting faults end too, and all groups must commit
three steps together within 60 s.

Assumptions and gaps:

- The cluster restarts dead groups, also after a run has given up.
- A broken link stops every communicator that has both of its ends. A real ring may avoid it.
- The store is never lost while the clock is behind an earlier start. That would reuse quorum ids.
- A lost store with no reachable member may start a second run. A process that was replaced or falsely reported
  dead may extend an abandoned chain. Until such a process learns of this, it is checked against its own chain.
- The announced size of a total loss omits the steps since the last heartbeat.
- ``busy_timeout_ms`` is 15 s here, and only a hung group may terminate itself (M9). The profiles "hangs",
  "hangs_and_more" and "waits" add the launcher's watchdog, and lower the floor of the learned limit.
- Promise P14 is checked in the profile "waits", whose only faults are pauses. A held GIL stops a rank's communicator too.
- Two mechanisms save time but protect no promise, so the simulator does not notice their removal: the Lighthouse's
  running clock, and stored exits.
- A seed's schedule depends on the version of Python, whose ``asyncio`` runs here. Replay it on the same version.
- Seeds rarely reach some schedules. ``tests/simulation/schedules.py`` scripts those that a planted bug needs.

The cores, the Manager's threads and the Lighthouse's daemon are production code. TCP, gRPC, collectives, state
transfer, digests, scripts and launchers are models, without the token and TLS handshakes. A simulated thread runs until
it blocks, so the simulator finds bad orderings of events, but not missing locks.

A seed determines the run, and a profile selects the kinds of faults. A new fault shifts all seeds, so pin what a seed
finds as a ``Scripted`` run in ``tests/simulation/``.
"""
