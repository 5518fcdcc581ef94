"""The worker joins consecutive output packets, without changing the order of anything in the channel."""

import random

import pytest

from blixard.execution.backends.channel_reader import read_packets
from blixard.execution.backends.executor.messages import CALL_TAG, NUMBER_BYTES, STDERR_TAG, STDOUT_TAG
from blixard.execution.backends.packets import InvalidPacket, PacketReader, send_packet
from blixard.system.packet_socket import create_socket_pair

HEAD_BYTES = 1 + NUMBER_BYTES


def make_head(tag, number=1):
    return tag + number.to_bytes(NUMBER_BYTES, "little")


@pytest.fixture
def channel():
    ours, theirs = create_socket_pair()
    with ours, theirs:
        yield ours, PacketReader(theirs, is_nonblocking=True)


def test_lines_that_have_arrived_are_handled_together(channel):
    sender, reader = channel
    head = make_head(STDOUT_TAG)
    for _ in range(100):
        sender.send(head + b"line\n")
    sender.close()
    assert list(read_packets(reader)) == [head + b"line\n", head + b"line\n" * 99, b""]


def test_order_is_kept_even_if_a_handler_reads_again(channel):
    sender, reader = channel
    chance = random.Random(1)
    heads = [make_head(tag, number) for tag in (STDOUT_TAG, STDERR_TAG, CALL_TAG) for number in (1, 2)]

    def handle_all(handled):
        for packet in read_packets(reader):
            head, data = packet[:HEAD_BYTES], packet[HEAD_BYTES:]
            assert len(data) == 1 or not head.startswith(CALL_TAG)
            is_first = not handled or handled[-1][:HEAD_BYTES] != head
            handled += [head + bytes([byte]) for byte in data]
            if is_first and chance.random() < 0.3:
                handle_all(handled)

    for _ in range(200):
        runs = [head for head in chance.choices(heads, k=10) for _ in range(chance.randrange(5))]
        sent = [head + bytes([number]) for number, head in enumerate(runs)]
        for packet in sent:
            sender.send(packet)
        handled = []
        handle_all(handled)
        assert handled == sent


def test_output_before_an_invalid_packet_is_kept(channel):
    sender, reader = channel
    head = make_head(STDOUT_TAG)
    for data in (b"a", b"b", b"c"):
        sender.send(head + data)
    send_packet(sender, b"M", (sender.fileno(),))  # It announces a memfd.
    packets = read_packets(reader)
    assert [next(packets), next(packets)] == [head + b"a", head + b"bc"]
    with pytest.raises(InvalidPacket):
        next(packets)
