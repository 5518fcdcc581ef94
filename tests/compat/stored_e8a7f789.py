"""The jobs in the data of release e8a7f789. Never change this file: it is part of that data."""

import asyncio
import contextlib
import dataclasses
import datetime as dt
import enum
from collections import Counter, OrderedDict, defaultdict, deque
from decimal import Decimal
from pathlib import Path
from types import MappingProxyType

import blixard

app = blixard.App("values")
LARGE_CHARACTERS = 2 << 20


class Size(enum.Enum):
    LARGE = "large"


@dataclasses.dataclass
class Parcel:
    size: Size
    price: Decimal
    due: dt.date


class Page:
    def __init__(self, url: str) -> None:
        self.url = url


PARCEL = Parcel(Size.LARGE, Decimal("2.50"), dt.date(2025, 3, 1))


def stamp(value: object) -> str:
    return f"{value}@{blixard.current_job().attempt}"


def make_containers() -> list[object]:
    """Return values that lose their class or its settings on the way."""
    return [
        (1, (2, 3)),
        {(4, 5): (6,)},
        frozendict(a=(7,)),
        MappingProxyType({"b": 8}),
        OrderedDict(c=9),
        Counter("dd"),
        defaultdict(list, e=[]),
        deque([10], maxlen=1),
    ]


@app.job
def describe(value):
    return repr(value)


@app.job
def make_pair():
    return 1, (2, 3)


@app.job
def reshape() -> list[object]:
    """Pass containers to steps, and return some from steps before and after a wait.

    The digest of a `frozendict` or a `MappingProxyType` has only its type, so two of each match by their order.
    """
    job = blixard.current_job()
    arguments = [*make_containers(), frozendict(a=0), MappingProxyType({"b": 0})]
    matched = [job.step("read", lambda _: stamp(place), value) for place, value in enumerate(arguments)]
    matched += [job.step("read", lambda rates: stamp(rates["tea"]), rates=frozendict(tea=4))]
    before = job.step("make", make_containers)
    signal = job.wait_for("pair")
    job.wait_for("go")
    return [matched, repr(before), repr(signal), repr(job.step("make later", make_containers))]


@app.job(workflow=True)
def reshape_in_children(pair, earlier: list[str]) -> list[str]:
    """Rely on the same conversions in children before and after a wait, and in a continuation."""
    job = blixard.current_job()
    described = [*earlier, repr(pair), describe.submit(make_containers()).result(), repr(make_pair.submit().result())]
    if earlier:
        return described
    job.wait_for("go")
    job.continue_as_new((4, 5), [*described, describe.submit((6, 7)).result()])


@app.job
async def fetch_together() -> list[object]:
    """Run steps of one name in several tasks. Plain arguments tell some apart, and only attributes the others."""
    job = blixard.current_job()

    async def fetch(user: str, page: int) -> str:
        await asyncio.sleep(0.2 if user == "ada" else 0)
        return stamp(f"{user} {page}")

    async def fetch_pages(user: str) -> list[str]:
        return [await job.step_async("fetch", fetch, user, page) for page in (1, 2)]

    async def visit(page: Page) -> str:
        return stamp(page.url)

    pages = await asyncio.gather(fetch_pages("ada"), fetch_pages("bob"))
    sites = await asyncio.gather(*(job.step_async("visit", visit, Page(url)) for url in ("home", "news")))
    job.wait_for("go")
    return [pages, sites]


@app.job
def weigh(parcel: Parcel) -> dict[int, Parcel]:
    return {parcel.due.year: parcel}


@app.job(workflow=True)
def ship(parcel: Parcel, tags: set[str], is_continued: bool = False) -> list[object]:
    """Wait in a second history, with types in its arguments, a step, a child and two signals, of which one is queued."""
    job = blixard.current_job()
    if not is_continued:
        job.continue_as_new(parcel, tags | {"continued"}, True)

    def pack() -> Parcel:
        return dataclasses.replace(parcel, price=parcel.price * job.attempt)

    packed = job.step("pack", pack)
    weighed = weigh.submit(parcel).result()
    fee = job.wait_for("fee")
    job.wait_for("go")
    returned = job.wait_for("return", returns=Parcel)
    return [repr(packed.price), weighed == {2025: PARCEL}, repr(fee), returned == PARCEL, tags == {"fragile", "continued"}]


@app.job
def announce() -> None:
    """The replay must not take `status` back to its first value."""
    job = blixard.current_job()
    job.publish("status", stamp("started"))
    job.publish("parcel", PARCEL)
    job.publish("status", stamp("waiting"))
    job.wait_for("go")
    job.publish("receipt", Decimal(job.attempt))


@app.job
def load_large() -> list[object]:
    """Return more from a step than earlier releases allowed, before and after a wait."""
    job = blixard.current_job()
    before = job.step("load", lambda: str(job.attempt) * LARGE_CHARACTERS)
    job.wait_for("go")
    after = job.step("load later", lambda: str(job.attempt) * LARGE_CHARACTERS)
    return [Counter(before), Counter(after)]


@app.job
def dictate() -> str:
    """Emit from the job, a retried step, a failed step, its fallback and a named owner."""
    job = blixard.current_job()
    tries = iter(("withdrawn", "retried"))

    def draft() -> None:
        job.emit(stamp(word := next(tries)))
        if word == "withdrawn":
            raise ConnectionError("the model is unavailable")

    def break_off() -> None:
        job.emit(stamp("half"))
        job.emit(stamp("an answer"))
        raise ConnectionError("the model is unavailable")

    job.emit(Decimal("2.50"))
    job.step_options(retries=1).step("draft", draft)
    with contextlib.suppress(ConnectionError):
        job.step("answer", break_off)
    job.step("fall back", lambda: job.emit(stamp("fallback")))
    with job.stream_owner("footer"):
        job.emit("footer")
    job.emit(job.wait_for("go"))
    return "dictated"


@app.job
def leave_notes() -> None:
    """Both files become artifacts under `work/`, but only the second is an input of other jobs."""
    Path("scratch.txt").write_text("scratch")
    Path("out/work").mkdir()
    Path("out/work/notes.txt").write_text("notes")


@app.job
def list_notes() -> list[str]:
    return sorted(str(path) for path in Path("notes").rglob("*.txt"))
