"""Real mail programs with the manual's settings for the key against repeats, and a link that loses one `250`."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from tests import manual
from tests.rig.programs import missing, needed
from tests.rig.servers.tap import Tap
from tests.rig.waiting import LIMIT_S

PAGE: Final = "programs.md"
SECTION: Final = "Repeats"
SENDER, RECIPIENT = "shop@example.org", "ann@example.net"
_NODEMAILER, _PHPMAILER = "/usr/share/nodejs/nodemailer", "/usr/share/php/libphp-phpmailer/autoload.php"

Program = Callable[[int, str, Path], Sequence[str]]
"""Returns the command that composes a message anew and tries it once. It takes a port, the key and an attachment."""


class LossyLink(Tap):
    """Passes SMTP on, but ends the connection in place of the first reply that accepts a message."""

    lost = ""

    def alter(self, data: bytes, back: asyncio.StreamWriter) -> bytes:
        if not self.lost and (found := re.search(rb"250 2\.0\.0 Ok: queued as (\w+)", data)):
            self.lost = found[1].decode()
            raise ConnectionResetError
        return data


def setting(client: str) -> str:
    """Return the code with which the manual makes a client add the key."""
    (code,) = re.findall(rf"^\| {client} \| `(.+?)`", manual.read(PAGE), re.MULTILINE)
    return str(code)


def postfix_settings() -> list[str]:
    """Return the manual's lines for `main.cf`, and its table."""
    return [block.text for block in manual.blocks(PAGE) if block.section == SECTION]


def smtplib(port: int, key: str, attachment: Path) -> Sequence[str]:
    script = f"""
import email.message, email.utils, pathlib, smtplib
key, message = {key!r}, email.message.EmailMessage()
message["From"], message["To"], message["Subject"] = {SENDER!r}, {RECIPIENT!r}, key
message["Date"], message["Message-ID"] = email.utils.formatdate(), email.utils.make_msgid(domain="shop.example")
{setting("smtplib")}
message.set_content("Thank you.")
message.add_alternative("<p>Thank you.</p>", subtype="html")
message.add_attachment(pathlib.Path({str(attachment)!r}).read_bytes(), "application", "pdf", filename="invoice.pdf")
with smtplib.SMTP("127.0.0.1", {port}, "shop.example") as client:
    client.send_message(message)
"""
    return [sys.executable, "-c", script]


def msmtp(port: int, key: str, attachment: Path) -> Sequence[str]:
    """It adds `Date:` and `Message-ID:` itself."""
    options = f"--file=/dev/null --host=127.0.0.1 --port={port} --from={SENDER} {RECIPIENT}"
    header = f"Subject: {key}\n{setting('msmtp').replace('KEY', key)}\n"
    return ["sh", "-c", f'(echo "$0"; base64 "$1") | {needed("msmtp", "msmtp")} {options}', header, str(attachment)]


def nodemailer(port: int, key: str, attachment: Path) -> Sequence[str]:
    if not Path(_NODEMAILER).exists():
        missing("nodemailer is not installed: apt-get install node-nodemailer")
    script = f"""
const key = {key!r};
require({_NODEMAILER!r}).createTransport({{ host: "127.0.0.1", port: {port} }}).sendMail({{
  from: {SENDER!r}, to: {RECIPIENT!r}, subject: key, text: "Thank you.", html: "<p>Thank you.</p>",
  attachments: [{{ path: {str(attachment)!r} }}], {setting("nodemailer")},
}});
"""
    return [needed("node", "nodejs"), "-e", script]


def phpmailer(port: int, key: str, attachment: Path) -> Sequence[str]:
    if not Path(_PHPMAILER).exists():
        missing("PHPMailer is not installed: apt-get install libphp-phpmailer")
    script = f"""
require {_PHPMAILER!r};
$mail = new PHPMailer\\PHPMailer\\PHPMailer(true);
$mail->isSMTP();
$mail->Host = '127.0.0.1:{port}';
$mail->Subject = $key = {key!r};
$mail->setFrom({SENDER!r});
$mail->addAddress({RECIPIENT!r});
$mail->msgHTML('<p>Thank you.</p>');
$mail->addAttachment({str(attachment)!r});
{setting("PHPMailer")}
$mail->send();
"""
    return [needed("php", "php-cli"), "-r", script]


PROGRAMS: Final[Sequence[Program]] = (smtplib, msmtp, nodemailer, phpmailer)


async def run(command: Sequence[str], text: bytes = b"") -> tuple[int | None, str]:
    """Run a program with `text` as its input. Return its exit status and its output."""
    pipe = asyncio.subprocess.PIPE
    environ = {name: value for name, value in os.environ.items() if not name.startswith("SMTPRAFT_")}
    process = await asyncio.create_subprocess_exec(
        *command, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.STDOUT, env=environ
    )
    async with asyncio.timeout(LIMIT_S):
        said, _ = await process.communicate(text)
    return process.returncode, said.decode(errors="replace")
