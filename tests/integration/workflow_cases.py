"""The workflows of ``test_workflow_cases.py``. Several break the replay rules on purpose."""

import array
import asyncio
import json
import os
import shutil
import time
import uuid
from pathlib import Path

import blixard
from blixard import chain, group

app = blixard.App("cases")
job = blixard.current_job


@app.job
def call(name, *args):
    return globals()[name](*args)


@app.job
def echo(value=None, suffix=""):
    return value + suffix if suffix else value


def child(function=call, **options):
    return function.options(isolation=os.environ["LEVEL"], **options)


def do(name, *, fails=False, **options):
    return child(name=name, **options).submit("act", name, fails)


def act(name, fails):
    if fails and job().attempt == 1:
        raise ConnectionError(name)
    return name


def listen():
    return job().wait_for("go")


# Divergence


def remove(path):
    Path(path).unlink()


def returns_early(inbox):
    if not (files := sorted(map(str, Path(inbox).iterdir()))):
        return "nothing to do"
    list(child(name="archive", allow_write=[inbox]).map(["remove"] * len(files), files))
    return do("publish")


def charges_at_random(ending):
    child(echo, name="charge").submit(str(uuid.uuid4()))
    if ending == "sleep":
        job().sleep(3)


async def charges_in_a_coroutine():
    await child(echo, name="charge").submit_async(str(uuid.uuid4()))


def bills(file):
    do(Path(file).read_text()).result()
    return do("mail", fails=True).result()


def alerts():
    slow = child(name="slow").submit("listen")
    job().sleep(1)
    if slow.done():
        return "on time"
    do("alert")
    slow.signal("go")
    slow.result()
    return do("all-clear")


def pays_in_a_step():
    try:
        return job().step("card", act, "card", True)
    except ConnectionError:
        return do("invoice").result()


def remembers():
    try:
        return job().step("card", act, "card", True)
    except ConnectionError:
        return do("invoice").done(), listen()


def uses_sets():
    pairs = {name: job().step("upper", str.upper, name) for name in set("abcdef")}
    loaded = child(echo, name="load").submit(set("abcdef"))
    listen()
    return pairs, sorted(loaded.result())


async def overtakes():
    parsed = asyncio.Event()

    async def work(name):
        if name == "a":
            await parsed.wait()
        return name

    async def branch(name):
        value = await job().step_async("parse", work, await job().step_async("fetch", work, name))
        parsed.set()
        return value

    values = await asyncio.gather(branch("a"), branch("b"))
    listen()
    return values


# Retries


def falls_back():
    try:
        do("card", fails=True).result()
    except ConnectionError:
        do("invoice").result()
    return do("mail", fails=True).result()


def compensates(cleanup):
    do("reserve").result()
    try:
        return do("ship", fails=True).result()
    except ConnectionError:
        do("release", cleanup=cleanup).result()
        raise


def releases_finally(cleanup):
    do("reserve").result()
    try:
        return do("ship", fails=True).result()
    finally:
        do("release", cleanup=cleanup).result()


# Suspension


def write(path):
    Path(path).write_text("rows")


def read(path):
    return Path(path).read_text()


def removes_finally(directory):
    try:
        child(allow_write=[directory]).submit("write", f"{directory}/work/a").result()
        return child(allow_read=[directory]).submit("read", f"{directory}/work/a").result()
    finally:
        shutil.rmtree(f"{directory}/work")


def catches_everything():
    while True:
        try:
            return do("work").result()
        except BaseException:
            time.sleep(1)


def polls():
    work = do("work")
    while not work.done():
        time.sleep(0.2)
    return work.result()


async def times_out():
    slow = child().submit("listen")
    try:
        return await asyncio.wait_for(slow.result_async(), 2)
    except TimeoutError:
        slow.cancel()
        return "late"


def writes_then_waits():
    job().step("write", write, "out/report.txt")
    job().sleep(1)
    return do("work").result()


async def races():
    async def branch():
        await do("first").result_async()
        return await fast.result_async(), await do("second").result_async()

    slow, fast = child().submit("listen"), do("fast")
    first, last = asyncio.as_completed([slow.result_async(), branch()])
    winner = await first
    slow.signal("go", "slow")
    return winner, await last, next(blixard.as_completed([slow, fast])).result()


def locks():
    with app.transaction():
        work = child(name="work").submit("listen")
        do("unlock", after=[work.when("ended")], cleanup=True)
        do("report", after=[work.when("ended")])
    try:
        work.result()
    finally:
        do("finally")


# Limits and schedules


def waits_for_a_listener():
    return child(name="slow").submit("listen").result()


def waits_twice():
    return [do(name).result() for name in "ab"]


def read_tick(fails):
    act("tick", fails)
    return [job().scheduled_for.hour, os.environ["BLIXARD_SCHEDULED_FOR"]]


def reads_ticks():
    return read_tick(False), child(retries=1).submit("read_tick", job().scheduled_for.hour == 1)


# Pipelines, data and errors


def drops_a_map():
    child(echo).map("ab")


def drops_a_chain(has_children=False):
    chain(child(echo).call(1))
    return has_children and do("work")


def returns_a_map():
    return child(echo).map("ab")


def returns_a_chain():
    return chain(child(echo).call("a"), child(echo).call("!"))


def read_variable():
    return os.environ["DRY_RUN"]


def inherits_env():
    return child().submit("read_variable")


def groups_nothing():
    return group([]).submit()


def groups_chains():
    return group(chain(child(echo).call(name), child(echo).call("!")) for name in "ab").submit()


def maps_handles(is_list):
    return child(echo).map([do("a")] if is_list else do("a"))


def make_array():
    if os.environ["LEVEL"] == "maximum":  # The default guest has no NumPy.
        return array.array("d", range(4))
    import numpy as np

    return np.arange(4.0)


def write_sum(values):
    Path("out/sum").write_text(str(sum(values.tolist())))


def passes_an_array_and_a_file():
    pickled = child(encoding="pickle")
    return child(input=[pickled.submit("write_sum", pickled.submit("make_array"))]).submit("read", "sum")


def write_parts(number, count):
    for part in range(count):
        Path(f"out/{part}.part").write_text(str(number))


def sum_parts():
    return sum(int(path.read_text()) for path in Path().glob("*/*.part"))


def merges_parts(jobs, files):
    batch = child().submit_batch(["write_parts"] * jobs, range(jobs), [files] * jobs)
    return child(input=[batch]).submit("sum_parts")


def passes_text(size):
    return child(echo).submit("x" * size)


def repeat(size):
    return "x" * size


def measure(text):
    return len(text)


def passes_text_by_handle():
    return child().submit("measure", child().submit("repeat", 2_000_000))


def lists_artifacts():
    return do("a").artifacts()


class OutOfStockError(Exception):
    pass


def parse():
    return json.loads("{")


def sell():
    raise OutOfStockError


def nested():
    return do("card", fails=True)


def catches_by_class():
    caught = []
    for handle, cls in (
        (child().submit("parse"), ValueError),
        (child(workflow=True).submit("nested"), ConnectionError),
        (chain(child().call("sell"), child(echo).call()).submit(), blixard.JobFailed),
    ):
        try:
            handle.result()
        except cls:
            caught.append(cls.__name__)
    return caught


def catches_its_own_class():
    try:
        return child().submit("sell").result()
    except OutOfStockError:
        return "caught"


def gets_no_json():
    return child().submit("OutOfStockError").result()
