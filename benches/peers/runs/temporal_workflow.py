"""Temporal's sandbox imports this module again for each run, so it holds only the workflow."""

from datetime import timedelta

from temporalio import workflow

TIMEOUT = timedelta(minutes=5)


@workflow.defn
class Total:
    @workflow.run
    async def run(self, size: int) -> int:
        total = 0
        for number in range(size):
            total += await workflow.execute_activity("double", number, start_to_close_timeout=TIMEOUT)
        return total
