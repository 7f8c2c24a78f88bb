"""Fault tolerance for TorchRL, TRL and OpenRLHF. Import the module of your library."""
