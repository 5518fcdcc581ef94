"""A workflow's replay repeats an enqueue outside a step only if its transaction did not commit."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

import blixard
from blixard.sqlalchemy import Outbox
from blixard.testing import inline


class Base(orm.DeclarativeBase):
    pass


app = blixard.App("mailer", installed=True)
engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool, connect_args={"check_same_thread": False})
outbox = Outbox(app, Base, engine)


@app.job
def mail():
    pass


@app.job(workflow=True, retries=1)
def welcome(first_attempt):
    job = blixard.current_job()
    with orm.Session(engine) as session:
        session.execute(outbox.table.delete().where(sa.false()))  # The driver begins a transaction only for a write.
        savepoint = session.begin_nested()
        job_id = outbox.add(session, mail.call())
        session.flush()
        for action in (first_attempt if job.attempt == 1 else "commit").split():
            {"release": savepoint.commit, "undo": savepoint.rollback, "commit": session.commit}[action]()
    if job.attempt == 1:
        raise ConnectionError
    job.sleep(60)
    return job_id


@pytest.mark.parametrize("first_attempt", ["commit", "release commit", "release", "undo commit", ""])
def test_one_row_is_committed(first_attempt):
    Base.metadata.create_all(engine)
    with inline(replay=True):
        job_id = welcome.submit(first_attempt).result()
    with engine.connect() as connection:
        ids = connection.scalars(sa.select(outbox.table.c.id)).all()
    engine.dispose()
    assert ids == [job_id]
