"""Checks SPF, DKIM and DMARC of a message, and reports them in one `Authentication-Results:` field.

    final dot ── read the message, remove forged fields ──┬── SPF ──────────┬── alignment ──▶ our field
                                                          ├── DKIM keys ────┤
                                                          └── DMARC policy ─┘

All of it runs on the event loop, in steps of a `Pacer`. A stranger chooses the message and the DNS records, so no step
may take more than a few milliseconds for any input: `tests/fuzz/senders.py` searches for one that does.

It never refuses: RFC 9989 §7.4 forbids that for `p=reject` alone. What DNS leaves open is `temperror`. Alignment has a
share of the time to itself, or a forger's slow name server could use it all up and turn `fail` into `temperror`.

Results in corner cases:

- A DKIM key under 1024 bits gives `dkim=policy`.
- If a DMARC record has `t=y` or `pct=0`, its policy drops from `reject` to `quarantine`, or from `quarantine` to
  `none`. Other values of `pct` are ignored.
- A message cannot pass DMARC if its `From:` field is repeated, is malformed or names several domains. The node still
  checks every domain in `From:`. Of the domains that fail, it reports the one whose policy is strictest. If none fails,
  the DMARC result is `permerror`, or `temperror` after a DNS failure. An odd display name does not count as malformed.
- An oversized `From:` fails DMARC with the policy `reject`, so that padding cannot hide a forgery.
"""

import asyncio
import time
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from smtpraft.policy.filters.interface import SenderResults
from smtpraft.policy.filters.senders.authors import AuthorDomains, author_domains
from smtpraft.policy.filters.senders.dmarc import AuthorPolicy, Identifier, dmarc_result, find_policy
from smtpraft.policy.filters.senders.forged import without_forged
from smtpraft.policy.filters.senders.lookups import PENDING_MAX, TimedLookups, dns_wait_s
from smtpraft.policy.filters.senders.results import results_field
from smtpraft.policy.filters.senders.section import limited_section, section_pieces
from smtpraft.protocols.dkim.result import DkimResult
from smtpraft.protocols.dkim.verifier import PendingSignature, examine, verify
from smtpraft.protocols.dns import spf
from smtpraft.protocols.dns.resolver import Kind, Resolver
from smtpraft.protocols.dns.spfrecord import SpfRecordCache
from smtpraft.protocols.mail.hostdomain import HOSTNAME_DEFAULT
from smtpraft.protocols.mail.mailbox import dns_name
from smtpraft.runtime.pace import Pacer, Steps

WAIT_S: Final = 10.0  # for DNS after the final dot; with a greylist, also for SPF at MAIL
ALIGNMENT_SHARE: Final = 0.25


class SenderFacts(NamedTuple):
    """Who sends a message."""

    address: str
    """The client's IP address; empty if it has none."""
    helo: str
    sender: str


class SenderDns(NamedTuple):
    """The resolver of the sender checks, and the SPF records that they have parsed."""

    resolver: Resolver
    spf_records: SpfRecordCache

    @classmethod
    def asking(cls, nameservers: Sequence[str]) -> SenderDns:
        """Return empty caches. They are not those of delivery, because strangers choose what fills them."""
        return cls(Resolver(nameservers, pending_max=PENDING_MAX), SpfRecordCache())


class SenderChecks:
    """The checks of `smtp.sender_checks`. A call that ends or is cancelled leaves only its DNS queries running."""

    def __init__(self, ids: Iterable[str], dns: SenderDns, *, step_s: float) -> None:
        """The first of `ids` that is a DNS name is the id in our field. `step_s` is the time limit of a filter."""
        self.authserv_id = next(filter(None, map(dns_name, ids)), HOSTNAME_DEFAULT)
        self._resolver, self._spf_records = dns
        self._wait_s = dns_wait_s(step_s, WAIT_S)

    async def passes_spf(self, facts: SenderFacts, pace: Pacer) -> bool:
        """True if SPF passes within the time for DNS."""
        task = self._begin_spf(facts, pace)
        try:
            return await _spf_result(task, TimedLookups(self._resolver, self._wait_s)) == "pass"
        finally:
            task.cancel()

    async def judge(
        self, facts: SenderFacts, blocks: list[bytes], pace: Pacer, has_passed_spf: bool = False
    ) -> tuple[SenderResults, bytes, list[bytes]]:
        """Return the results for a message, our field, and the message to pass on: `blocks` itself if unchanged."""
        signatures, authors, blocks = await pace.run(_read(blocks, self.authserv_id))
        dns = TimedLookups(self._resolver, self._wait_s * (1 - ALIGNMENT_SHARE), pace)
        spf_task = None if has_passed_spf else self._begin_spf(facts, pace)
        dkim_tasks = [asyncio.create_task(_verified(dns, each), name="dkim", eager_start=True) for each in signatures]
        try:
            policies = await _find_policies(dns, authors.domains)
            spf_result = "pass" if spf_task is None else await _spf_result(spf_task, dns)
            dkim = tuple([await each for each in dkim_tasks])
        finally:
            for task in filter(None, (spf_task, *dkim_tasks)):
                task.cancel()
        spf_domain = spf.checked_domain(facts.sender, facts.helo)
        dmarc, author = await dmarc_result(
            TimedLookups(self._resolver, self._wait_s * ALIGNMENT_SHARE, pace),
            authors,
            policies,
            Identifier(spf_domain, spf_result),
            [Identifier(each.domain, each.result) for each in dkim],
        )
        results = SenderResults(spf_result, spf_domain, dkim, dmarc, author.policy, author.domain)
        return results, results_field(self.authserv_id, results, facts.sender, is_clear=authors.is_clear), blocks

    async def remove_forged(self, blocks: list[bytes], pace: Pacer) -> list[bytes]:
        """Return the message to pass on in place of one that skips the checks: `blocks` itself if unchanged."""
        pieces = await pace.run(section_pieces(blocks))
        return await pace.run(without_forged(blocks, pieces, self.authserv_id))

    def _begin_spf(self, facts: SenderFacts, pace: Pacer) -> asyncio.Task[spf.SpfVerdict]:
        address, helo, sender = facts
        evaluation = spf.evaluate_untimed(self._resolver, address, sender, helo, cache=self._spf_records, pace=pace)
        return asyncio.create_task(evaluation, name="spf", eager_start=True)


def _read(
    blocks: list[bytes], authserv_id: str
) -> Steps[tuple[list[DkimResult | PendingSignature], AuthorDomains, list[bytes]]]:
    """Return the signatures and the author's domains of the message as it came, and the message to pass on."""
    if next(filter(None, blocks), b"").startswith((b" ", b"\t")):
        blocks = [b"\r\n" + blocks[0], *blocks[1:]]  # it has no header, and its first line must not continue our field
    pieces = yield from section_pieces(blocks)
    section = limited_section(pieces)
    signatures = yield from examine(section, blocks, time.time())
    authors = yield from author_domains(pieces, is_within_limits=section != b"")
    return signatures, authors, (yield from without_forged(blocks, pieces, authserv_id))


async def _spf_result(task: asyncio.Task[spf.SpfVerdict], dns: TimedLookups) -> str:
    """Return the result of `task`, or "temperror" at the deadline of `dns`."""
    if not task.done():
        await asyncio.wait([task], timeout=dns.left_s)
    return task.result().result if task.done() else "temperror"


async def _verified(dns: TimedLookups, signature: DkimResult | PendingSignature) -> DkimResult:
    if isinstance(signature, DkimResult):
        return signature
    key = await dns.texts(signature.key_name)
    if key.kind is Kind.FAILED:
        return signature.ended("temperror", "DNS did not answer")
    return verify(signature, key.records)


async def _find_policies(dns: TimedLookups, domains: Sequence[str]) -> list[AuthorPolicy]:
    """Return the policy of each domain. The usual single domain needs no task."""
    if len(domains) == 1:
        return [await find_policy(dns, domains[0])]
    return await asyncio.gather(*(find_policy(dns, each) for each in domains))
