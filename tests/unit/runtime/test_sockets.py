"""The descriptor of a transport, and the order of writes that bypass it."""

import asyncio
import os
import socket

import pytest
import uvloop

from smtpraft.runtime import sockets


@pytest.mark.parametrize("new_loop", [uvloop.new_event_loop, asyncio.new_event_loop], ids=["uvloop", "asyncio"])
def test_a_transport_writes_at_once_like_its_descriptor(new_loop) -> None:
    """A message waits for three writes in a row. None may wait for the end of the loop's pass."""

    async def test() -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            theirs.setblocking(False)
            transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=ours)
            transport.write(b"one ")
            os.write(sockets.descriptor(transport), b"two ")
            transport.writelines([b"three ", memoryview(b"four")])
            assert theirs.recv(100) == b"one two three four"
            transport.abort()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(test())


def test_a_transport_without_a_socket_has_no_descriptor() -> None:
    assert sockets.descriptor(asyncio.Transport()) == -1
