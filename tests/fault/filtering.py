"""Mail for nodes that run `faulty_handler.Faulty`."""

from __future__ import annotations

from smtpraft.demo.book import AttemptOutcome
from smtpraft.demo.nodes import DemoNode

from .cluster import Stage
from .talk import Talk

EXPECTED = ["verdict=fail", "filter process ", "filter raised an exception", "Traceback"]


async def send_fault(stage: Stage, node: DemoNode, fault: str) -> str:
    """Return the reply to a message that makes the handler fail."""
    while True:
        async with Talk(node, stage.journal) as talk:
            content = talk.open(f"Fault: {fault}\r\n\r\ntext\r\n".encode())
            replies = [await talk.say(line) for line in ("MAIL FROM:<>", "RCPT TO:<somebody@demo.example>", "DATA")]
            if replies[-1].startswith("354"):
                talk.write(content)
                return await talk.end(timeout_s=120)
            talk.close(AttemptOutcome.BROKEN_OFF)  # on a busy machine an earlier step may be late
