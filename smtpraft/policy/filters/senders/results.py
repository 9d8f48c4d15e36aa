"""The header field that reports the results of the sender checks (RFC 8601).

    Authentication-Results: example.org;
            spf=pass smtp.mailfrom=news@shop.example;
            dkim=fail header.d=shop.example header.s=mail (the body has changed);
            dmarc=pass header.from=shop.example

The only text of the sender's in it is DNS names and a plain local part. Neither can hold a space, `=`, `;` or a line
end, so not even a search for `dmarc=pass` can be misled. The field is ASCII, and no line reaches 998 octets.
"""

import re
from typing import Final

from smtpraft.policy.filters.interface import SenderResults
from smtpraft.protocols.dkim.unproven import UNCLEAR
from smtpraft.protocols.mail.mailbox import split

_PLAIN_LOCAL_PART: Final = re.compile(r"(?=.{1,64}\Z)[A-Za-z0-9_+-]++(?>\.[A-Za-z0-9_+-]++)*+")


def results_field(authserv_id: str, results: SenderResults, sender: str, *, is_clear: bool = True) -> bytes:
    """Return the `Authentication-Results:` field with its line end.

    `sender` is the envelope sender, and `is_clear` is that of `AuthorDomains`.
    """
    local_part = split(sender)[0]
    identity = results.spf_domain
    if identity and _PLAIN_LOCAL_PART.fullmatch(local_part):
        identity = f"{local_part}@{identity}"
    lines = [f"Authentication-Results: {authserv_id}"]
    lines.append(f"spf={results.spf}" + (identity and f" smtp.{'mailfrom' if sender else 'helo'}={identity}"))
    for each in results.dkim:
        signer = (each.domain and f" header.d={each.domain}") + (each.selector and f" header.s={each.selector}")
        lines.append(f"dkim={each.result}{signer}" + (each.reason and f" ({each.reason})"))
    if not results.dkim:
        lines.append("dkim=none")
    author, policy = results.author_domain, results.failed_policy
    judged = (author and f" header.from={author}") + (policy and f" policy.dmarc={policy}")
    lines.append(f"dmarc={results.dmarc}{judged}" + ("" if author and is_clear else f" ({UNCLEAR})"))
    return (";\r\n\t".join(lines) + "\r\n").encode("ascii")
