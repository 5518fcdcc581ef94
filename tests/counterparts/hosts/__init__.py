"""The built wheel on other kernels and restricted hosts."""
