"""Marks mail that fails DMARC as spam, if its author's domain asks for that. Needs `smtp.sender_checks = true`."""


class MarkByDmarc:
    async def handle_DATA(self, server, session, envelope):
        checks = session.sender_checks  # None for users and relay networks
        if checks and checks.dmarc == "fail" and checks.dmarc_policy in ("quarantine", "reject"):
            envelope.content = b"X-Spam-Flag: YES\r\n" + envelope.content
        return "250 OK"
