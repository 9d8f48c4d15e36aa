"""Creates the filters that the settings name. Each kind is imported only if it is used."""

from typing import assert_never

from smtpraft.config import FilterKind, FilterSettings, SmtpSettings, configured_filters, parse_milter
from smtpraft.policy.filters.interface import MailFilter


class ConfiguredFilter:
    """One entry of `config.configured_filters`, and its `MailFilter` once that has been created."""

    def __init__(self, kind: FilterKind, entry: FilterSettings, settings: SmtpSettings, nameservers: list[str]) -> None:
        self.kind = kind
        self.entry = entry
        self._settings = settings
        self._nameservers = nameservers
        self._instance: MailFilter | None = None

    @property
    def is_created(self) -> bool:
        """True if `instance` runs none of a handler's code."""
        return self._instance is not None

    @property
    def is_built_in(self) -> bool:
        """True unless it is a milter or a handler."""
        return self.kind not in (FilterKind.MILTER, FilterKind.HANDLER)

    def instance(self) -> MailFilter:
        """Return the filter. If creating it raises an exception, the next call tries again."""
        if self._instance is None:
            self._instance = self._create()
        return self._instance

    def update(self, settings: SmtpSettings) -> None:
        """Give new sessions these settings. A handler keeps its object, so none of its code runs."""
        self._settings = settings
        if self.is_built_in:
            self._instance = None

    def _create(self) -> MailFilter:
        smtp = self._settings
        match self.kind:
            case FilterKind.BLOCKLISTS:
                from smtpraft.policy.filters.senders.blocklists import Blocklists

                return Blocklists(smtp.blocklists, self._nameservers, step_s=smtp.filter_timeout_s)
            case FilterKind.SENDER_DOMAIN:
                from smtpraft.policy.filters.senders.domains import SenderDomains

                own_domains = (*smtp.local_domains, smtp.hostname)
                return SenderDomains(own_domains, self._nameservers, step_s=smtp.filter_timeout_s)
            case FilterKind.MILTER:
                from smtpraft.policy.filters.milter import ClientNames, Milter

                names = ClientNames.asking(self._nameservers, self._settings.filter_timeout_s)
                return Milter(parse_milter(self.entry.use), names, self.entry)
            case FilterKind.HANDLER:
                from smtpraft.policy.filters.handlers import HandlerFilter, load_handler

                return HandlerFilter(load_handler(self.entry.use, self.entry.args), lambda: self._settings)
            case _:
                assert_never(self.kind)


def catalog_of(settings: SmtpSettings, nameservers: list[str]) -> list[ConfiguredFilter]:
    """Return the configured filters, in the order in which they run."""
    return [ConfiguredFilter(kind, entry, settings, nameservers) for kind, entry in configured_filters(settings)]
