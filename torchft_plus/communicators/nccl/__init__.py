"""Communicators on the C API of NCCL or RCCL. They use no torch process group, so torch's watchdog never sees them.

From the bottom up: ``api`` binds the library, ``handle`` enforces its rules for one handle, ``calls`` turns tensors into
arguments, ``communicator`` runs and stops operations, ``plan`` and ``build`` create the next communicator, and ``backend``
owns them all. See docs/gpus.md.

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
- A revoke or an abort hangs. The next communicator does not wait for it, and tensors are released when their kernel
  ends.
"""
