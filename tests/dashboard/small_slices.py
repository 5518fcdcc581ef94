"""A server whose searches check two jobs per request."""

import runpy

from blixard.core.services.jobs import job_queries

if __name__ == "__main__":
    job_queries.SEARCH_STEP = 2
    job_queries.MAX_SEARCH_STEPS = 1
    runpy.run_module("tests.integration.serve_rig", run_name="__main__")
