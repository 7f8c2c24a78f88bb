"""Communicators on the C API of NCCL or RCCL. They use no torch process group, so torch's watchdog never sees them.

From the bottom up: ``api`` binds the library, ``handle`` enforces its rules for one handle, ``calls`` turns tensors into
arguments, ``communicator`` runs and stops operations, ``plan`` and ``build`` create the next communicator, and ``backend``
owns them all. See docs/gpus.md.
"""
