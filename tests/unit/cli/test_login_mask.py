"""A forwarded port gets every byte except the dashboard's login cookie."""

import random
from unittest import mock

import pytest

from blixard.cli.login_mask import LoginMask
from blixard.server.dashboard.login_page import login_cookie_name

SECRET = b"S3cr-_t=" * 30


async def relay(data, generator):
    chunks = []
    while data:
        size = generator.choice([1, 1, 2, 7, 70, 900])
        chunks.append(data[:size])
        data = data[size:]
    stream = LoginMask(mock.Mock(read=mock.AsyncMock(side_effect=[*chunks, b""])))
    received = [await stream.read() for _ in chunks]
    assert list(map(len, received)) == list(map(len, chunks))
    assert await stream.read() == b""
    return b"".join(received)


@pytest.mark.parametrize(("scheme", "host"), [("http", b"127.0.0.1:3020"), ("https", b"localhost")])
async def test_only_the_login_is_masked_wherever_a_read_ends(scheme, host):
    name = login_cookie_name({"type": "http", "scheme": scheme, "headers": [(b"host", host)]}).encode()
    generator = random.Random(1)
    for _ in range(100):
        cookies = [name + b"=" + SECRET, b"long=" + b"a" * 200, b"my_" + name + b"=kept"]
        generator.shuffle(cookies)
        body = b"; " + name + b"=kept\r\n" + generator.randbytes(50)
        requests = (b"POST / HTTP/1.1\r\nCookie: " + b"; ".join(cookies) + b"\r\n\r\n" + body) * 2
        assert await relay(requests, generator) == requests.replace(SECRET, b"x" * len(SECRET))
