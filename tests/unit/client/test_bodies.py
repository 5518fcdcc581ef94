"""The parts of sandbox files travel as MessagePack if the server has it."""

from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from blixard.client.links.bodies import decode_reply, encode_body
from blixard.domain.rules.features import Feature
from blixard.protocol.boxes import READ_SANDBOX_FILE, WRITE_SANDBOX_FILE, FilePart, WriteFileRequest
from blixard.protocol.route import JSON, MSGPACK


@pytest.mark.parametrize(
    ("features", "media", "codec"), [([], JSON, msgspec.json), ([Feature.LARGE_FILES], MSGPACK, msgspec.msgpack)]
)
async def test_the_format_follows_the_server(features, media, codec):
    link = Mock(call=AsyncMock(return_value=Mock(features=features)))
    request = WriteFileRequest(id="a", path="a", data=b"\xff")
    assert await encode_body(link, WRITE_SANDBOX_FILE, request) == (codec.encode(request), {"Content-Type": media})
    part = FilePart(data=b"\xff", size=1)
    assert decode_reply(READ_SANDBOX_FILE, codec.encode(part), media) == part
