"""A program whose result may be wrong still completes, and gets a warning that is seen."""

import asyncio
import contextlib
import io
import logging
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

import blixard
from blixard.core.services.jobs.steps import StepService
from blixard.domain.job_io.job_warning import WarningTopic
from blixard.errors import InvalidRequest, StoreFull
from blixard.sqlalchemy import Outbox
from blixard.testing import inline

pytestmark = pytest.mark.filterwarnings("error")


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    state: orm.Mapped[str] = orm.mapped_column(default="new")
    note: orm.Mapped[str] = orm.mapped_column(default="")


app = blixard.App("shop", installed=True)
sandboxed = blixard.App("reports")
engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool, connect_args={"check_same_thread": False})
outbox = Outbox(app, Base, engine)
Session = orm.sessionmaker(engine)


@pytest.fixture(autouse=True)
def jobs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Base.metadata.create_all(engine)
    with inline(replay=True):
        yield
    engine.dispose()


@pytest.fixture
def check(caplog):
    """Return a function that checks that a run completes with a warning that contains ``text``, or with none."""

    def check_run(run, text=None, *, alerts=False):
        run.result()
        warnings = run.detail().warnings
        assert [text in each for each in warnings] == [True] if text else warnings == []
        assert all(each in caplog.text for each in warnings)
        assert ("job_warns" in [each.code for each in app.client.troubles()]) == alerts

    return check_run


class PaymentError(Exception):
    pass


class CardDeclined(PaymentError):
    pass


@app.job
def charge():
    raise CardDeclined


@app.job
def mail():
    pass


ACTIONS = {
    "add": lambda session: outbox.add(session, mail.call()),
    "flush": orm.Session.flush,
    "commit": orm.Session.commit,
    "read": lambda session: session.execute(outbox.table.select()).all(),
    "delete": lambda session: session.execute(outbox.table.delete()),
    "autocommit": lambda session: session.connection(execution_options={"isolation_level": "AUTOCOMMIT"}),
}


@app.job
def use_session(actions):
    def work():
        for action in actions.split():
            ACTIONS[action](session)

    with Session() as session:
        blixard.current_job().step("order", work)
        session.commit()


@pytest.mark.parametrize("workflow", [False, True])
@pytest.mark.parametrize("actions", ["add", "add flush", "delete", "add commit delete"])
def test_uncommitted_step(actions, workflow):
    run = use_session.options(workflow=workflow, retries=1).submit(actions)
    with pytest.raises(blixard.JobFailed, match="transaction inside the step"):
        run.result()
    assert (run.detail().attempt, run.detail().steps) == (1, [])


@pytest.mark.parametrize("actions", ["read", "add commit", "delete commit read", "autocommit delete"])
def test_step_with_nothing_to_commit(check, actions):
    check(use_session.options(workflow=True).submit(actions))


ORDER_ACTIONS = {
    "pay": lambda _, order: setattr(order, "state", "paid"),
    "keep": lambda _, order: setattr(order, "state", order.state),
    "note": lambda _, order: setattr(order, "note", "urgent"),
    "delete": lambda session, order: session.delete(order),
    "commit": lambda session, _: session.commit(),
    "rollback": lambda session, _: session.rollback(),
}


@pytest.fixture
def stored_order(jobs):
    with Session.begin() as session:
        session.add(Order(id=1))


@app.job
def change_order(before, inside):
    def perform(actions):
        for action in actions.split():
            ORDER_ACTIONS[action](session, order)

    with Session() as session:
        order = session.get(Order, 1)
        perform(before)
        blixard.current_job().step("pay", perform, inside)
        session.commit()


@pytest.mark.usefixtures("stored_order")
@pytest.mark.parametrize("workflow", [False, True])
@pytest.mark.parametrize(("before", "inside"), [("", "pay"), ("", "delete"), ("note", "pay"), ("commit", "pay")])
def test_unflushed_change_of_a_step(before, inside, workflow):
    run = change_order.options(workflow=workflow).submit(before, inside)
    with pytest.raises(blixard.JobFailed, match="transaction inside the step"):
        run.result()
    assert run.detail().steps == []


@pytest.mark.usefixtures("stored_order")
@pytest.mark.parametrize(
    ("before", "inside"), [("pay", ""), ("delete", ""), ("", "keep"), ("", "pay commit"), ("", "pay rollback")]
)
def test_step_that_leaves_no_change_of_its_own(check, before, inside):
    check(change_order.submit(before, inside))


@app.job
async def change_order_beside_a_step():
    has_started, has_changed = asyncio.Event(), asyncio.Event()

    async def wait_for_change():
        has_started.set()
        await has_changed.wait()

    step = asyncio.create_task(blixard.current_job().step_async("wait", wait_for_change))
    await has_started.wait()
    with Session.begin() as session:
        session.get(Order, 1).state = "paid"
        has_changed.set()
        await step


@pytest.mark.usefixtures("stored_order")
def test_the_session_of_another_task_is_ignored(check):
    check(change_order_beside_a_step.submit())


def test_the_transaction_of_a_test_is_ignored(check, monkeypatch):
    with engine.connect() as connection, connection.begin():
        monkeypatch.setitem(Session.kw, "bind", connection)
        check(use_session.submit("add commit"))


@app.job(workflow=True)
def skip_call():
    with contextlib.suppress(blixard.JobFailed):
        blixard.gather(charge.submit(), mail.submit())
    mail.call()


@pytest.mark.parametrize("error", [InvalidRequest, StoreFull])
def test_a_lost_warning_fails_no_job(monkeypatch, caplog, error):
    async def refuse(*_):
        raise error("refused")

    monkeypatch.setattr(StepService, "warn", refuse)
    assert skip_call.submit().result() is None
    assert "never submitted" in caplog.text


@app.job(workflow=True)
def warn_without_stderr():
    with contextlib.redirect_stderr(io.StringIO()) as stream:
        stream.close()
        blixard.current_job()._steps.reporter.warn(WarningTopic.UNUSED, "never submitted")


def test_a_warning_needs_no_stderr(check, caplog, monkeypatch):
    closed = io.StringIO()
    closed.close()
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [caplog.handler, logging.StreamHandler(closed)])
        check(warn_without_stderr.submit(), "never submitted")


def test_a_thread_without_context_is_named():
    with ThreadPoolExecutor(1, "pages") as pool:
        hint = pool.submit(blixard.current_job).exception().hint
    assert "'pages_0'" in hint
    assert "copy_context" in hint
