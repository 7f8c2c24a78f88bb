"""The launcher's side of the hosts: it reaches their agents, and tracks which hosts are up and what runs on them."""
