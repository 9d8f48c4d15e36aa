"""Whom mail is for: what a node knows of the addresses of its domains, asked at each RCPT.

    SRS address of ours        the sender whom a notification is for, wherever he is
    alias                      whom it reaches
    user, mailbox              himself; an LMTP server is asked for both
    the same without +tag      the same
    @domain                    whom the catch-all reaches
    postmaster, abuse          himself, or `smtp.postmaster`
    anybody else               550 5.1.1 where it is known who exists, else himself

Who exists is known (`smtp.recipients`) of a domain that

    an LMTP server keeps       by asking it, once the node has a certificate, a user or an alias
    is kept in Maildirs        by its users, once it has one: there is no other list
    nothing keeps              by its aliases and users, once it has one; before that its mail has to wait outside
    another server keeps       never: that server judges

It does not decide who may relay, and is asked for domains that are served here only.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Final

from smtpraft.config import Config
from smtpraft.mail.mailbox import canonical_address, canonical_domain, split
from smtpraft.recipients import srs
from smtpraft.recipients.aliases import Aliases
from smtpraft.recipients.expansion import Endless, expanded, without_tag
from smtpraft.recipients.grants import Grants
from smtpraft.recipients.mailstore import KnownMailboxes, MailStore
from smtpraft.recipients.result import RecipientAnswer
from smtpraft.recipients.secret import NO_KEY, ClusterKey
from smtpraft.spool.recordclient import Records
from smtpraft.spool.records import Space

log = logging.getLogger("smtpraft.recipients.book")

ALWAYS: Final = ("postmaster", "abuse")  # RFC 5321 §4.5.1, RFC 2142 §2
UNKNOWN: Final = RecipientAnswer("550 5.1.1 Error: no such user here")
UNSURE: Final = "450 4.2.1 Error: the mail store cannot be asked for this address, try again later"
NO_POSTMASTER: Final = "451 4.3.5 Error: nobody reads this address yet, try again later"
ENDLESS: Final = RecipientAnswer("451 4.3.5 Error: the alias leads nowhere, try again later")
NOTIFICATIONS_ONLY: Final = RecipientAnswer("550 5.7.1 Error: this address takes notifications only")
NO_ROUTE: Final = "451 4.3.5 Error: mail for this domain cannot be delivered yet, try again later"
NOT_REWRITTEN: Final = RecipientAnswer("451 4.3.0 Error: the mail cannot be forwarded now, try again later")
TOO_LATE: Final = RecipientAnswer("550 5.1.1 Error: this address is not in use any more")
EXPANSIONS_BYTES_MAX: Final = 16 * 1024 * 1024  # of the cache: some two hundred of the largest lists
_CACHE_ENTRY_BYTES: Final = 200  # besides the text


class AddressBook:
    """One for a node; see `found.Recipients`."""

    def __init__(self, config: Config, *, records: Records, store: MailStore, now_ms: Callable[[], int]) -> None:
        """`now_ms` is the cluster's time: nodes must agree on which day it is."""
        self._records = records
        self._store = store
        self._mailboxes = KnownMailboxes(store)
        self._now_ms = now_ms
        self._key = ClusterKey(records)
        self._users = records.of(Space.USERS)
        self._reached: dict[str, tuple[tuple[str, ...], bool] | None] = {}
        """Cache of `_reached_by`."""
        self._reached_bytes = 0
        self._inhabited: dict[Space, frozenset[str]] = {}
        self.aliases = Aliases(records, serves=self.serves)
        self.grants = Grants(records)
        self.reload(config)
        records.subscribe(self._on_records)

    def reload(self, config: Config) -> None:
        """Follow new settings."""
        settings = config.smtp
        self._listed = tuple(map(canonical_domain, settings.local_domains))
        self._domains = frozenset((*self._listed, canonical_domain(settings.hostname)))
        self._complained: set[str] = set()
        self._postmaster = settings.postmaster
        self._home = settings.hostname
        self._recipients = settings.recipients
        self._has_certificate = bool(config.tls.cert_file)
        self._forget_expansions()

    def serves(self, domain: str) -> bool:
        """True if mail for a domain is taken here."""
        return canonical_domain(domain) in self._domains

    def _on_records(self, space: Space) -> None:
        if space in (Space.USERS, Space.ALIASES):
            self._inhabited.pop(space, None)
            self._forget_expansions()

    def _forget_expansions(self) -> None:
        self._reached.clear()
        self._reached_bytes = 0

    # --- Whom mail is for

    @property
    def is_needed(self) -> bool:
        """See `found.Recipients`."""
        return self._is_strict or bool(self._users) or bool(self.aliases) or self._key.known is not None

    def is_plain_mailbox(self, address: str) -> bool:
        """See `found.Recipients`: a user, a mailbox that the store has named lately, or anybody of an open domain."""
        key = canonical_address(address)
        domain = key.rpartition("@")[2]
        name = self._named(key)
        if "@" not in address or (name is not None and name in self.aliases):
            return False
        if self._returned(split(address)[0], "") is not None:
            return False
        if self._is_asked(domain):
            return self._mailboxes.is_fresh(key)
        if name is not None:
            return self._mailbox(address, name) == address
        return bool(self._store.keeper(domain)) and not (f"@{domain}" in self.aliases or self._is_limited(domain))

    def find(self, address: str, sender: str, found: Callable[[RecipientAnswer], None]) -> None:
        """As `found.Recipients.find`; a bare `postmaster` is an address, too."""
        local_part, domain = split(address)
        if not domain:
            self._to_postmaster(f"postmaster@{self._home}", sender, found)
            return
        if (returned := self._returned(local_part, sender)) is not None:
            found(returned)
            return
        key = canonical_address(address)
        name = self._named(key)
        if name is not None and name in self.aliases:
            self._to_alias(name, sender, found)
        elif self._is_asked(key.rpartition("@")[2]):
            self._ask_store(key, address, sender, found, is_user=name is not None)
        elif name is not None:
            found(RecipientAnswer(addresses=(self._mailbox(address, name),)))
        else:
            self._find_others(key, address, sender, found, limited=self._is_limited(key.rpartition("@")[2]))

    def _returned(self, local_part: str, sender: str) -> RecipientAnswer | None:
        """Return where a notification goes that comes back for forwarded mail; None: the address is no such one."""
        key = self._key.known
        if key is None:
            return None
        try:
            address = srs.original(local_part, key, self._now_ms())
        except srs.Expired:
            return TOO_LATE
        if address is None:
            return None
        return NOTIFICATIONS_ONLY if sender else RecipientAnswer(addresses=(address,))

    def _named(self, key: str) -> str | None:
        """Return the alias or user that an address names, with its `+tag` or without; None: there is none."""
        if key in self.aliases or key in self._users:
            return key
        name = without_tag(key)
        return name if name != key and (name in self.aliases or name in self._users) else None

    def _mailbox(self, address: str, name: str) -> str:
        """Return the address that delivery gets for the mailbox `name`: a store reads a tag, a Maildir's name does not.

        `address` is what the client wrote.
        """
        if canonical_address(address) == name or address[0] == '"':
            return address
        return name if self._store.keeper(split(address)[1]) == "maildir" else address

    def _ask_store(
        self, key: str, address: str, sender: str, found: Callable[[RecipientAnswer], None], *, is_user: bool
    ) -> None:
        """Have the store say whether there is a mailbox: for the address as it is, then without its `+tag`."""
        name = without_tag(key)

        def heard(known: bool | None) -> None:
            if known is False and name != key and address[0] != '"':
                self._mailboxes.ask(name, name, heard_of_name)
            else:
                heard_last(known, address)

        def heard_of_name(known: bool | None) -> None:
            heard_last(known, name)

        def heard_last(known: bool | None, there: str) -> None:
            if known or (known is None and (is_user or _is_always_there(key))):
                found(RecipientAnswer(addresses=(there,)))
            elif known is None:
                found(RecipientAnswer(UNSURE, (address,)))
            else:
                self._find_others(key, address, sender, found, limited=True)

        self._mailboxes.ask(key, address, heard)

    def _find_others(
        self, key: str, address: str, sender: str, found: Callable[[RecipientAnswer], None], *, limited: bool
    ) -> None:
        """Look for an address that has no mailbox that we know of; `limited`: we know them all."""
        domain = key.rpartition("@")[2]
        is_postmaster = _is_always_there(key)
        if is_postmaster and self._is_strict and not self._store.keeper(domain):
            # There is no mailbox, and mail for one would only wait.
            limited = limited or bool(self._postmaster or self._store.keeper(self._postmasters_home()))
        if f"@{domain}" in self.aliases:
            self._to_alias(f"@{domain}", sender, found)
        elif not limited and not is_postmaster and self._has_no_route(domain):
            found(RecipientAnswer(NO_ROUTE, (address,)))
        elif not limited:
            found(RecipientAnswer(addresses=(address,)))
        elif is_postmaster:
            self._to_postmaster(address, sender, found)
        else:
            found(UNKNOWN)

    def _to_postmaster(self, address: str, sender: str, found: Callable[[RecipientAnswer], None]) -> None:
        """Take what is for `postmaster` or `abuse` somewhere, who must be there and have no mailbox."""
        domain = canonical_domain(split(address)[1])
        postmaster = self._postmaster
        if not postmaster:
            home = self._postmasters_home()
            postmaster = f"postmaster@{home}"
            if self._is_asked(home):
                if canonical_address(address) == canonical_address(postmaster):
                    self._complain_once("postmaster", "nobody reads mail for %s: make it an alias", postmaster)
                    found(RecipientAnswer(NO_POSTMASTER, (address,)))
                else:
                    self.find(postmaster, sender, found)
                return
        name = self._named(canonical_address(postmaster)) if self.serves(split(postmaster)[1]) else None
        if name is not None and name in self.aliases:
            self._to_alias(name, sender, found)
        else:
            self._forward((postmaster,), not self.serves(split(postmaster)[1]), domain, sender, found)

    def _postmasters_home(self) -> str:
        """Return the domain whose postmaster has the mail of all others: of this node's name, if that has a route."""
        return next((domain for domain in (self._home, *self._listed) if self._store.keeper(domain)), self._home)

    def _to_alias(self, name: str, sender: str, found: Callable[[RecipientAnswer], None]) -> None:
        reached = self._reached_by(name)
        if reached is None:
            found(ENDLESS)
        else:
            self._forward(*reached, name.rpartition("@")[2], sender, found)

    def _reached_by(self, name: str) -> tuple[tuple[str, ...], bool] | None:
        """Return the addresses that an alias reaches, and whether any is outside our domains; None: it is `Endless`.

        Failures are cached too: they cost the most, and a stranger can repeat them.
        """
        if name in self._reached:
            return self._reached[name]
        try:
            found = expanded(name, self.aliases.__contains__, self.aliases.targets, self.serves)
        except Endless as error:
            log.warning("mail refused for an alias name=%r reason=%r", name, str(error))
            found = ()
        addresses = tuple(dict.fromkeys(map(self._as_delivered, found)))
        leaves = not all(self.serves(split(address)[1]) for address in addresses)
        size_bytes = _CACHE_ENTRY_BYTES + sum(map(sys.getsizeof, (name, addresses, *addresses)))
        if self._reached_bytes + size_bytes > EXPANSIONS_BYTES_MAX:
            self._forget_expansions()
        self._reached_bytes += size_bytes
        reached = self._reached[name] = (addresses, leaves) if addresses else None
        return reached

    def _as_delivered(self, address: str) -> str:
        """Return the address that delivery gets for one that an alias reaches."""
        name = self._named(canonical_address(address)) if self.serves(split(address)[1]) else None
        return address if name is None else self._mailbox(address, name)

    def _forward(
        self,
        addresses: tuple[str, ...],
        leaves: bool,
        domain: str,
        sender: str,
        found: Callable[[RecipientAnswer], None],
    ) -> None:
        """Answer with `addresses`. Mail of a stranger that `leaves` our domains does so from an address in `domain`."""
        if not leaves or not sender or self.serves(split(sender)[1]):
            found(RecipientAnswer(addresses=addresses))
            return

        def got(key: bytes | None) -> None:
            if key is None:  # as it is, other servers might take it for a forgery
                found(NOT_REWRITTEN)
                return
            rewritten = srs.rewritten(sender, domain, key, self._now_ms()) if key != NO_KEY else sender
            found(RecipientAnswer(addresses=addresses, sender="" if rewritten == sender else rewritten))

        self._key.get(got)

    # --- Who exists

    def _is_asked(self, domain: str) -> bool:
        """True if an LMTP server knows the mailboxes of a domain, and is to be asked."""
        if self._store.keeper(domain) != "lmtp":
            return False
        if f"@{domain}" in self.aliases:
            return True  # else it would take everybody's mail
        return self._is_strict

    @property
    def _is_strict(self) -> bool:
        """True if strangers are to reach only who exists: not in a configuration that the first release would take."""
        match self._recipients:
            case "any":
                return False
            case "known":
                return True
            case _:
                return self._has_certificate or bool(self._users) or bool(self.aliases)

    def _has_no_route(self, domain: str) -> bool:
        """True if mail for a domain would only wait here, and be returned to senders who may be forged."""
        if not self._is_strict or self._store.keeper(domain):
            return False
        self._complain_once(domain, "no route for domain=%r, its mail is refused for now", domain)
        return True

    def _complain_once(self, about: str, text: str, *values: str) -> None:
        if about not in self._complained:
            self._complained.add(about)
            log.error(text, *values)

    def _is_limited(self, domain: str) -> bool:
        """True if an address is unknown that is no user and no alias."""
        if self._recipients == "any":
            return False
        match self._store.keeper(domain):
            case "maildir":
                return domain in self._domains_in(Space.USERS)
            case "":
                inhabited = domain in self._domains_in(Space.USERS) or domain in self._domains_in(Space.ALIASES)
                return inhabited or (self._is_strict and domain not in self._listed)
            case _:
                return False

    def _domains_in(self, space: Space) -> frozenset[str]:
        """Return the domains that have a user, or an alias."""
        domains = self._inhabited.get(space)
        if domains is None:
            domains = frozenset(key.rpartition("@")[2] for key in self._records.of(space))
            self._inhabited[space] = domains
        return domains

    # --- Who may send as whom

    def may_send_as(self, user: str, address: str, found: Callable[[bool | None], None]) -> None:
        """As `found.Recipients.may_send_as`; the null reverse-path is everybody's."""
        key, name = canonical_address(address), canonical_address(user)
        domain = key.rpartition("@")[2]
        owner = self._named(key) or without_tag(key)  # `ann+shop@` is Ann's unless it is an account or alias itself
        if not address or name in (key, owner) or not {key, owner, f"@{domain}"}.isdisjoint(self.grants.of(name)):
            found(True)
            return
        if not self.serves(domain):
            found(False)
            return
        other = self._named(key)
        if other is not None:
            found(self._leads_to(other, name))
            return
        everybody = f"@{domain}"
        if everybody not in self.aliases or not self._leads_to(everybody, name):
            found(False)
        elif self._is_asked(domain):
            self._mailboxes.ask(key, address, lambda known: found(None if known is None else not known))
        else:
            found(True)

    def _leads_to(self, alias: str, user: str) -> bool:
        """True if `user`, in his canonical form, is among those whom `alias` reaches."""
        if alias not in self.aliases:
            return False  # it is another user
        reached = self._reached_by(alias)
        keys = map(canonical_address, reached[0] if reached else ())
        return any(user in (key, self._named(key) or without_tag(key)) for key in keys)


def _is_always_there(key: str) -> bool:
    return key.rpartition("@")[0] in ALWAYS
