"""DBOS runs workflows in the process that starts them. A child is a workflow with one step."""

import os

import work
from dbos import DBOS


@DBOS.step()
def double(number: int) -> int:
    return work.double(number)


@DBOS.workflow()
def child(number: int) -> int:
    return double(number)


@DBOS.workflow()
def total(kind: str, size: int) -> int:
    call = child if kind == "children" else double
    return sum(call(number) for number in range(size))


def run(kind: str, size: int, count: int) -> list[int]:
    handles = [DBOS.start_workflow(total, kind, size) for _ in range(count)]
    return [handle.get_result() for handle in handles]


DBOS(config={"name": "runs", "system_database_url": os.environ["BENCH_STORE"], "run_admin_server": False})
DBOS.launch()
