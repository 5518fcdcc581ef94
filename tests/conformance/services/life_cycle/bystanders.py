"""A limit, a function and a schedule that no action names. A statement that lacks a condition would change them."""

from blixard.domain.job_limits import LimitRule
from blixard.domain.schedule import Schedule, Timing
from blixard.protocol.schedules import PutScheduleRequest
from tests.conformance.services.deployments import define, deploy
from tests.conformance.services.worker import NAMESPACE, make_spec

NAME = "bystander"
TABLES = ("limits", "functions", "schedules")


class Bystanders:
    def __init__(self, world):
        self._world = world
        self._rows = []

    def _read(self):
        return [self._world.database.query(f"SELECT * FROM {table} WHERE name = '{NAME}'") for table in TABLES]

    async def add(self):
        plane = self._world.plane
        await plane.limits.set(NAMESPACE, NAME, LimitRule(concurrency=7, rate="7/h"))
        await deploy(plane, define(NAME), app=NAME)
        schedule = Schedule(spec=make_spec(NAME), timing=Timing(every=3600))
        await plane.schedules.put(NAMESPACE, NAME, PutScheduleRequest(schedule=schedule))
        await plane.schedules.pause(NAMESPACE, NAME)
        self._rows = self._read()
        assert all(self._rows)

    async def check_and_remove(self):
        assert self._read() == self._rows, "an operation changed an object that it did not name"
        await deploy(self._world.plane, app=NAME)
        await self._world.plane.schedules.remove(NAMESPACE, NAME)
