"""The control thread of a rank: its connections to the Lighthouse, to other leaders and within the group.

Begin with ``control_thread`` and ``leader``.

The thread touches no file, and neither do the loops of the Lighthouse, the launcher and its agents. Their events, prints
and log records go through bounded queues (``lighthouse.common.io_queue``).
``tests/e2e/test_vital_threads.py`` checks this.
"""
