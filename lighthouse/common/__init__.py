"""Code shared by the Lighthouse and all other packages: messages, timeouts, security, events and addresses."""
