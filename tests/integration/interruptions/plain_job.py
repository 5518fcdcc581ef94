"""What a job's calls mean if nothing interrupts it. A real job is no such control, because each sleep restarts it."""

import datetime as dt

import blixard


class PlainJob:
    """Calls each step, and makes up each signal."""

    def __init__(self):
        self.signals = []
        self.sleeps = 0

    def step(self, _name, function, *args):
        return function(*args)

    async def step_async(self, _name, function, *args):
        return await function(*args)

    def step_options(self, **_options):
        return self

    def now(self):
        return dt.datetime.now(dt.UTC)

    def sleep(self, _seconds):
        self.sleeps += 1

    def wait_for(self, name, timeout=None):
        if timeout is not None:
            raise blixard.WaitTimedOut(name)
        return self.wait_for_any(name)[1]

    def wait_for_any(self, *names):
        number = len(self.signals)
        self.signals.append((names[number % len(names)], f"signal {number}"))
        return self.signals[-1]

    async def wait_for_any_async(self, *names):
        return self.wait_for_any(*names)

    def submit(self, _function, label):
        return label

    def child(self, key, _function, _label):
        return key

    async def submit_async(self, _function, label):
        return label

    def checkpoint(self):
        pass

    def resume(self):
        return False
