"""Communicators on the C API of NCCL or RCCL. They use no torch process group, so torch's watchdog never sees them.

From the bottom up: ``api`` binds the library, ``handle`` enforces its rules for one handle, ``calls`` turns tensors into
arguments, ``communicator`` runs and stops operations, ``plan`` and ``build`` create the next communicator, and ``backend``
owns them all. ``leaks`` says when calls that never return cost a restart. See docs/gpus.md.

torch's own reconfigurable backend is only an alternative (``reconfigurable``): its API is experimental, and unavailable with
RCCL before 2.30.7.

After a peer's death, a rank revokes its communicator but keeps it, because other survivors' kernels may still be
reading its buffers. An operation succeeds only if its CUDA event has completed and the library reports no error
afterwards. The special cases are:

- A peer dies during an algorithm's first use. No kernel runs while NCCL connects, so the communicator is aborted after
  the exchange of offers or after 2 s, or at once if there is no revoke. Two ranks that are both connecting abort at
  about the same time; if the connection completes at that moment, only cuMem protects the slower rank.
- An asynchronous error arrives while a call is being posted, which makes a revoke impossible. The Manager, if there is
  one, notifies the peers, which get 2 s to stop before the abort.
- A collective's call does not return. The communicator is aborted after 2 s.
- A kernel was queued during RCCL's revoke, and starts after it. The communicator is aborted once it has run for 2 s.
- A revoke or an abort hangs. The next communicator does not wait for it, and tensors are released when their kernel
  ends.

These failures can cost a process:

- NCCL reports an error between a kernel's launch and the end of its call, in two groups at once. The first abort may fault
  the other group.
- With RCCL from 2.27 and before 2.30.7, a peer dies during an init or a shrink. The call keeps a thread, a core and its GPU
  buffers until it returns. Each one beyond four restarts the oldest group, if at least four groups hold the state.
- More than four aborts hang. The group restarts at one of the next quorums, if enough others hold the state.
- With RCCL, a peer dies while a launch waits behind a ``synchronize`` of the whole device. Only an abort under the blocked
  call ends that deadlock. RCCL does not allow it, so this group may crash.
- A kernel still runs after its abort. Training continues after 10 s, and after 30 minutes the process exits with status 75.
- A group was frozen for longer than the heartbeat limit, and finds that its peers' buffers are gone. If groups share an
  NVIDIA machine, the launcher prevents this by turning off NVLS.
- The device has a sticky error. The process exits at once with an error message.

A rank may have collectives both within its group and between groups. The two take turns bucket by bucket. In the first step
of a quorum, on AMD and with torch's own backend, all sums within the group end before the first one between groups starts.
If ranks block each other, our kernel is stopped after twice ``timeout_ms`` without progress, and the step is reduced again.
The vote of a step waits for the device once, to check that the gradients are finite.
"""
