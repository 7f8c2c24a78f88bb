"""The history of a run, built from its events. The launcher's verdict, reports and the dashboard use it."""
