"""Works out whom an smtpd service lets send where, from its `smtpd_*_restrictions`, and reports every other rule.

A client may relay only if each list permits it for certain. A table or a policy server that is asked first might refuse
it, so then it may not. Checks of a message's form, such as `reject_non_fqdn_sender`, are reported but do not count.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator
from itertools import takewhile
from typing import Final, NamedTuple

from smtpraft.cli.postfix.parameters import Parameters
from smtpraft.cli.postfix.tables import UnreadTable, read_rows
from smtpraft.mail.mailbox import dns_name

_LISTS: Final = ("client", "helo", "sender", "relay", "recipient", "data", "end_of_data")
_HAS_ARGUMENT: Final = re.compile(r"check_(?!relay_domains)\w+|(reject|permit)_(rbl|rhsbl|dnswl|rhswl)\w*|sleep")
_REFUSE_ALL: Final = frozenset({"reject", "defer", "defer_if_permit"})
_REFUSE_RELAYING: Final = frozenset({"reject_unauth_destination", "defer_unauth_destination", "check_relay_domains"})
_CARRIED: Final = frozenset(
    {"permit", "permit_mynetworks", "permit_sasl_authenticated", "permit_auth_destination", "reject", "defer"}
    | {"reject_unlisted_recipient", "reject_unverified_recipient", "reject_authenticated_sender_login_mismatch"}
    | _REFUSE_RELAYING
)
_HARMLESS_ACTIONS: Final = frozenset({"OK", "DUNNO", "WARN", "INFO", "PREPEND", "PERMIT"})
_POLICY_ADVICE: Final = {
    "spf": "set smtp.sender_checks = true, which reports SPF but refuses nothing",
    "grey": "set smtp.greylist_s = 60",
    ":10023": "if this is postgrey, set smtp.greylist_s = 60",
    "quota": "the nodes ask the mail store about full mailboxes by LMTP",
}
_FILTER: Final = "use a milter or a handler (docs/filters.md)"
_ADVICE: Final = (
    (r"\w+_login_mismatch", "users are held to their own addresses; for clients that do not log in, " + _FILTER),
    (r"reject_rbl_client", "smtp.blocklists has no exceptions and no filter on answers; add the zone if that will do"),
    (r"permit_(dnswl|rhswl)_client", "the nodes have no allow lists; " + _FILTER),
    (r"check_client_access", "only if it let clients relay, add them to smtp.relay_networks; otherwise " + _FILTER),
    (r"permit_mx_backup", "list those domains in smtp.local_domains, each with a route"),
    (r"permit_tls_\w+", "give those clients logins"),
)
CLASSES_MAX: Final = 100  # expansions of restriction classes in one list


class ClientKind(enum.Enum):
    """The kinds of client that the nodes tell apart. The value is the restriction that permits it."""

    STRANGER = "permit"
    NETWORK = "permit_mynetworks"
    USER = "permit_sasl_authenticated"


class Rule(NamedTuple):
    """One restriction with its argument."""

    name: str
    argument: str
    where: str

    def __str__(self) -> str:
        return f"{self.name} {self.argument}".strip()


class Restrictions:
    """The restriction lists of one smtpd service."""

    def __init__(self, parameters: Parameters) -> None:
        self._parameters = parameters
        self._lists = [list(self._read(f"smtpd_{name}_restrictions")) for name in _LISTS]
        self.rules = [rule for rules in self._lists for rule in rules]
        # smtp.blocklists has no exceptions, so it would refuse the clients that an earlier rule lets pass.
        self._blocklist_rules = dict.fromkeys(
            rule for rules in self._lists for rule in takewhile(_makes_no_exception, rules) if _is_blocklist(rule)
        )

    def obstacle(self, client: ClientKind, *, relays: bool) -> Rule | None:
        """Return the first rule that refuses `client`, or may refuse it if it `relays`. None if there is none.

        `relays` is True for mail to other people's domains.
        """
        for rules in self._lists:
            for rule in rules:
                if rule.name in ("permit", client.value) or (rule.name == "permit_auth_destination" and not relays):
                    break
                if rule.name in _REFUSE_ALL or (relays and (rule.name in _REFUSE_RELAYING or self._may_refuse(rule))):
                    return rule
        return None

    def blocklists(self) -> list[str]:
        """Return the zones of the `reject_rbl_client` rules that work the same in `smtp.blocklists`."""
        return [rule.argument for rule in self._blocklist_rules]

    def report_others(self) -> None:
        """Report each rule that the nodes do not apply."""
        for rule in self.rules:
            if rule.name in _CARRIED or rule in self._blocklist_rules:
                continue
            advice = next((text for form, text in _ADVICE if re.fullmatch(form, rule.name)), _FILTER)
            self._parameters.report.different(rule.where, f"{rule} is not applied; {_policy_advice(rule) or advice}")

    def _read(self, name: str) -> Iterator[Rule]:
        parameters, where = self._parameters, self._parameters.where(name)
        classes = set(parameters.take_list("smtpd_restriction_classes"))
        stack, class_count = parameters.take_list(name)[::-1], 0
        is_warning = is_over = False
        while stack:
            word = stack.pop()
            if word in classes and not is_warning and (class_count := class_count + 1) <= CLASSES_MAX:
                stack += parameters.take_list(word)[::-1]
                continue
            if word.lower() == "warn_if_reject":
                is_warning = True
                continue
            if ":" in word:  # a table alone stands for the list's own check_*_access
                rule = Rule("check_access", word, where)
            else:
                argument = stack.pop() if stack and _HAS_ARGUMENT.fullmatch(word.lower()) else ""
                rule = Rule(word.lower(), argument, where)
            if is_over:
                parameters.report.unneeded(f"{rule} ({where})", "never reached")
            elif is_warning and not rule.name.startswith("permit"):
                parameters.report.unneeded(f"warn_if_reject {rule} ({where})", "only logged")
            else:
                yield rule
                is_over = rule.name in ("permit", "reject", "defer")
            is_warning = False

    def _may_refuse(self, rule: Rule) -> bool:
        """True if the rule may decide, by data that the nodes do not have, that a client must not relay."""
        if rule.name.startswith(("permit", "reject_")) or rule.name in ("check_helo_access", "sleep"):
            return False
        if rule.name == "check_policy_service":
            return not _policy_advice(rule)
        if not rule.name.startswith("check_"):
            return True
        try:
            rows = list(read_rows(self._parameters, rule.argument, rule.where, also=["cidr"]))
        except UnreadTable:
            return True
        return any("".join(row.value.upper().split()[:1]) not in _HARMLESS_ACTIONS for row in rows)


def _makes_no_exception(rule: Rule) -> bool:
    return not re.fullmatch(r"permit_(dnswl|rhswl)_client|permit_auth_destination|check_(?!helo)\w*access", rule.name)


def _is_blocklist(rule: Rule) -> bool:
    return rule.name == "reject_rbl_client" and "=" not in rule.argument and "." in dns_name(rule.argument)


def _policy_advice(rule: Rule) -> str:
    """Return the replacement for a well-known policy server, which has no say in who may relay; else ""."""
    is_policy = rule.name == "check_policy_service"
    return next((text for word, text in _POLICY_ADVICE.items() if is_policy and word in rule.argument.lower()), "")
