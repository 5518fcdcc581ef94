"""Mutation testing of the code behind the guarantees: ``make mutate``."""
