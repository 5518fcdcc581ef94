"""The jobs in the data of release 8bdb4b43. Never change this file: it is part of that data."""

import asyncio
import enum
from decimal import Decimal

import blixard

app = blixard.App("ledger")


class Risk(enum.Enum):
    HIGH = "high"


class Declined(Exception):
    pass


class Page:
    def __init__(self, url: str) -> None:
        self.url = url

    async def fetch(self) -> str:
        return f"{self.url}@{blixard.current_job().attempt}"


def get_price() -> Decimal:
    return Decimal("2.50")


def assess() -> Risk:
    return Risk.HIGH


@app.job
def convert() -> list[str]:
    """Rely on the conversion to JSON, in steps before and after a wait."""
    job = blixard.current_job()
    before = [job.step("price", get_price), job.step("assess", assess), job.step("stock", lambda: {7: (1, 2)})]
    job.wait_for("go")
    return [repr(value) for value in (*before, job.step("later price", get_price))]


@app.job
def describe(amount: Decimal) -> str:
    return repr(amount)


@app.job(workflow=True)
def convert_in_children(amount: Decimal, earlier: list[str]) -> list[str]:
    """Rely on the conversion to JSON, in children before and after a wait, and in a continuation."""
    job = blixard.current_job()
    described = [*earlier, repr(amount), describe.submit(get_price()).result()]
    if earlier:
        return described
    job.wait_for("go")
    job.continue_as_new(Decimal(3), [*described, describe.submit(Decimal(1)).result()])


@app.job
async def fetch_together() -> list[object]:
    """Run steps of one name in several tasks. Plain arguments tell some apart, and only objects the others."""
    job = blixard.current_job()

    async def fetch(user: str, page: int) -> str:
        await asyncio.sleep(0.2 if user == "ada" else 0)
        return f"{user} {page}@{job.attempt}"

    async def fetch_pages(user: str) -> list[str]:
        return [await job.step_async("fetch", fetch, user, page) for page in (1, 2)]

    pages = await asyncio.gather(fetch_pages("ada"), fetch_pages("bob"))
    sites = await asyncio.gather(*(job.step_async("visit", Page(url).fetch) for url in ("home", "news")))
    job.wait_for("go")
    return [pages, sites]


@app.job
async def fetch_in_part() -> list[str]:
    """Fail after one task has stored its step, and before the other has."""
    job = blixard.current_job()
    has_finished = asyncio.Event()

    async def fetch(user: str) -> str:
        if user == "ada" and job.attempt == 1:
            await asyncio.sleep(3600)
        return f"{user}@{job.attempt}"

    async def run(user: str) -> str:
        result = await job.step_async(f"fetch {user}", fetch, user)
        has_finished.set()
        return result

    tasks = [asyncio.create_task(run(user)) for user in ("ada", "bob")]
    await has_finished.wait()
    if job.attempt == 1:
        raise ConnectionError("the site is unavailable")
    return await asyncio.gather(*tasks)


@app.job
def narrate():
    job = blixard.current_job()
    for chapter in "abc":
        yield job.step("write", lambda name: f"{name}@{job.attempt}", chapter)
    job.progress(3, 4)
    yield job.wait_for("go")
    return "told"


@app.job
def charge() -> None:
    raise Declined("no funds")


@app.job
def echo(text: str) -> str:
    return text


@app.job(workflow=True)
def handle_failure() -> list[str]:
    """The child's error is no `Declined`, so the replay must take the second clause again."""
    try:
        outcome = charge.submit().result()
    except Declined:
        outcome = echo.submit("invoice").result()
    except blixard.JobFailed:
        outcome = echo.submit("cancel the order").result()
    return [outcome, blixard.current_job().wait_for("go")]


@app.job
def post(event: str) -> str:
    if event == "open":
        blixard.current_job().wait_for("go")
    return event
