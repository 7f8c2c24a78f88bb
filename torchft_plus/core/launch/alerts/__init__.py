"""Runs ``launch.alert_command`` when a run needs a person."""
