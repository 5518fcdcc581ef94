"""Code that runs in the guest: the agent and its job processes. The host imports only ``protocol``."""
