"""The reply that the status page shows in a message's row."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import smtpraft.admin
from tests.rig.programs import needed

ROWS = Path(smtpraft.admin.__file__).parent / "page" / "mail_rows.js"


def test_a_message_that_bounced_late_shows_the_bounce() -> None:
    delivered = {"what": "delivered", "reply": "250 OK"}
    bounced = {"what": "bounced", "text": "5.1.1"}
    mails = [
        {"state": "delivered", "steps": [delivered]},
        {"state": "returned", "steps": [delivered, bounced]},
        {"state": "returned", "steps": [bounced | {"reply": "550 No such user"}, delivered]},
    ]
    script = f"const FOR_NOW = '';\n{ROWS.read_text()}\nconsole.log({json.dumps(mails)}.map(lastReply).join('|'));"
    shown = subprocess.run([needed("node", "nodejs")], input=script, text=True, capture_output=True, check=True)
    assert shown.stdout == "250 OK|5.1.1|550 No such user\n"
