"""Sends one message with smtplib, and tries the next node after any error. Run: python3 with_smtplib.py."""

from __future__ import annotations

import smtplib
from email.message import EmailMessage

message = EmailMessage()
message["From"], message["To"], message["Subject"] = "shop@example.org", "ann@example.net", "Invoice 4711"
message["Idempotency-Key"] = "invoice-4711"
message.set_content("Thank you.")

for node in ("10.0.0.1", "10.0.0.2", "10.0.0.3"):
    try:
        with smtplib.SMTP(node, 25, timeout=10) as client:
            client.sock.settimeout(120)
            client.send_message(message)
        break
    except OSError as error:
        failure = error
else:
    raise failure
