"""The agent that runs on each host, and the processes that it starts and monitors."""
