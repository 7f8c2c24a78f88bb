"""The Lighthouse that a launcher starts for its run, and the launcher's calls to it."""
