"""A certificate that nobody renews."""

import datetime as dt
import re
import signal

import pytest

from blixard.server.api.http.certificate import Validity
from blixard.server.api.http.certificate_expiry import find_alert
from tests.support import own_user
from tests.support.certificates import make_certificate
from tests.support.runbooks import open_site
from tests.waiting import until_async

DAY = dt.timedelta(days=1)


@pytest.fixture
async def host(tmp_path_factory, port):
    async with open_site(tmp_path_factory) as site:
        host = await site.add()
        host.unit["BLIXARD_SERVER__PORT"] = str(port)
        host.unit["BLIXARD_SERVER__TLS_CERTIFICATE"] = str(host.home / "crt")
        host.unit["BLIXARD_SERVER__TLS_KEY"] = str(host.home / "key")
        yield host


@pytest.mark.parametrize(
    ("lifetime", "left", "alerts"), [(365, 31, False), (365, 29, True), (90, 29, False), (6, 2, False), (6, 1, True)]
)
def test_the_notice_depends_on_the_lifetime(lifetime, left, alerts):
    end = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
    assert (find_alert("server", Validity(end - lifetime * DAY, end), end - left * DAY) is not None) == alerts


async def test_an_alert_precedes_the_expiry(host, port):
    make_certificate(host.home / "crt", host.home / "key", age=80, days_left=10)
    await host.start()
    assert "certificate expires on" in await host.blixard("status")
    async with own_user.async_client(base_url=f"https://127.0.0.1:{port}") as client:
        assert "certificate expires on" in (await client.get("/ui/")).text
        metrics = (await client.get("/metrics")).text
    assert 'blixard_troubles{code="certificate_expires"} 1' in metrics
    end = float(re.search(r'expiry_timestamp_seconds{certificate="server"} (.*)', metrics)[1])
    assert (dt.datetime.fromtimestamp(end, dt.UTC) - dt.datetime.now(dt.UTC)).days == 9
    assert host.log.count("certificate expires on") == 1


@pytest.mark.release
async def test_renewal_ends_the_alert(host, port):
    make_certificate(host.home / "crt", host.home / "key", age=90, days_left=-1)
    await host.start()
    assert "certificate expired on" in await host.blixard("status")
    command = f"BLIXARD_SERVER__CA_FILE=crt blixard --server https://127.0.0.1:{port} status"
    assert "renew the server's certificate" in (await host.attempt(command))[2]
    make_certificate(host.home / "crt", host.home / "key")
    host.process.send_signal(signal.SIGHUP)
    await until_async(lambda: "certificate_expired has ended" in host.log)
    assert "certificate" not in await host.run(command)
