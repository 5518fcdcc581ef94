"""Steps that take database rows or return pydantic models."""

import datetime as dt
import ipaddress
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

import blixard
from blixard.job.fingerprints import ObjectDigests
from blixard.testing import inline

app = blixard.App("invoices", installed=True)
engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool, connect_args={"check_same_thread": False})
job = blixard.current_job
calls = []


class Base(orm.DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id = sa.Column(sa.Integer, primary_key=True)
    is_paid = sa.Column(sa.Boolean, default=False)

    def charge(self):
        self.is_paid = True
        calls.append(self.id)
        return self.id


@pytest.fixture(autouse=True)
def invoices():
    calls.clear()
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Invoice), [{"id": number} for number in (1, 2, 3)])
    with inline(app):
        yield
    engine.dispose()


def load_invoices():
    with orm.Session(engine) as session:
        rows = session.scalars(sa.select(Invoice).order_by(Invoice.id)).all()
    for row in rows:
        row.is_paid = row.id in calls
    return rows


def charge_unpaid(form):
    for row in load_invoices():
        call = {"row": [Invoice.charge, row], "method": [row.charge], "address": [note, ipaddress.ip_address(row.id)]}
        if not row.is_paid:
            job().step("charge", *call[form])
            job().sleep(1)


def note(address):
    calls.append(int(address))


@pytest.mark.parametrize(("workflow", "form"), [(False, "row"), (False, "method"), (False, "address"), (True, "row")])
def test_a_row_does_not_get_the_result_of_another(workflow, form):
    with inline(app, replay=True), pytest.raises(blixard.JobFailed, match="StepChanged"):
        app.job(charge_unpaid, workflow=workflow).submit(form).result()
    assert calls == [1]


@app.job(retries=1)
def charge_all():
    with ThreadPoolExecutor(2) as pool:
        step = job().step
        receipts = list(pool.map(lambda row: step("charge", Invoice.charge, row), load_invoices()))
    if job().attempt == 1:
        raise ConnectionError
    return receipts


def test_threads_may_change_their_rows():
    assert charge_all.submit().result() == sorted(calls) == [1, 2, 3]


def test_a_record_without_keys_still_matches(monkeypatch):
    find_key = ObjectDigests.find_key
    monkeypatch.setattr(ObjectDigests, "find_key", lambda *args: "" if not calls else find_key(*args))
    assert charge_first.submit().result() == 1
    assert calls == [1]


@app.job(retries=1)
def charge_first():
    receipt = job().step("charge", Invoice.charge, load_invoices()[0])
    if job().attempt == 1:
        raise ConnectionError
    return receipt


class Receipt(pydantic.BaseModel):
    details: dict[str, Any]


def issue_receipt() -> Receipt:
    calls.append("issued")
    return Receipt(details={"day": dt.date(2027, 1, 5)})


@app.job
def issue(returns):
    declared = {"model": Receipt, None: None}[returns] if job().attempt == 1 else dict
    return job().step_options(returns=declared).step("issue", issue_receipt)


@pytest.mark.parametrize("returns", [None, "model"])
def test_a_model_that_json_would_change_is_stored_in_plain_form(returns):
    handle = issue.submit(returns)
    with pytest.raises(blixard.JobFailed, match=r"does not preserve Receipt(.|\n)*returns=dict"):
        handle.result()
    handle.retry()
    assert (handle.result(), calls) == ({"details": {"day": "2027-01-05"}}, ["issued"])


@app.job
def validate():
    return repr(job().step("validate", Receipt.model_validate, {"details": {}}))


def test_self_names_the_class_of_a_method():
    assert validate.submit().result() == "Receipt(details={})"
