"""The description of a new cluster: its nodes, their settings and their key files. No I/O."""

import ipaddress
from dataclasses import dataclass, field
from typing import Final

from smtpraft.client.local_node import ALIASES_FILE, ETC
from smtpraft.config import DkimKeySettings, RouteSettings

KEYS: Final = "keys"
"""The subfolder for private files that the node reads itself. `smtpraft@.service` gives it access to all of them."""


@dataclass(frozen=True, slots=True)
class PlannedNode:
    """A node and its machine. A node that is alone needs no address."""

    id: str
    hostname: str
    public: tuple[str, ...] = ()
    """The addresses that DNS has for `hostname`: at most one IPv4 and one IPv6 address."""
    private: str = ""
    """The address in a network that only the nodes and their operators reach."""
    is_behind_nat: bool = False
    """True if a gateway has the public IPv4 address, and the machine does not."""

    @property
    def own_public(self) -> tuple[str, ...]:
        """The public addresses that the machine itself has."""
        return tuple(text for text in self.public if not self.is_behind_nat or ipaddress.ip_address(text).version == 6)


@dataclass(slots=True)
class ClusterPlan:
    """All that the nodes' folders are made from. The secret and the admin token are not part of it."""

    name: str
    """The cluster's name."""
    nodes: list[PlannedNode]
    domains: list[str] = field(default_factory=list)
    """`smtp.local_domains`."""
    routes: list[RouteSettings] = field(default_factory=list)
    dkim: list[DkimKeySettings] = field(default_factory=list)
    settings: dict[str, object] = field(default_factory=dict)
    """Further settings of all nodes, such as `{"smtp.listen": ["0.0.0.0:25"]}`. They override the derived ones."""
    comments: dict[str, str] = field(default_factory=dict)
    """The comment above a setting, by the setting's name."""
    key_files: dict[str, bytes] = field(default_factory=dict)
    """The content of the files in `keys/`, by name. See `add_key_file`."""
    root_alias: str = ""
    """The address to which `sendmail` on each machine sends mail for `root`."""
    attachments: dict[str, bytes] = field(default_factory=dict)
    """Files for the operator, by name, such as aliases to import. They are written beside the nodes' folders."""
    report: list[str] = field(default_factory=list)
    """Lines to print before the next steps."""
    commands: list[str] = field(default_factory=list)
    """Commands to run once all nodes are up. `{directory}` stands for the directory of the attachments."""

    def send_roots_mail_to(self, address: str) -> None:
        """Set `root_alias`, and tell the operator."""
        self.root_alias = address
        self.report.append(f"Mail for root, as from cron, goes to {address}: see the file `{ALIASES_FILE}`.")

    def add_key_file(self, name: str, content: bytes) -> str:
        """Add a key, certificate or password file for all nodes; return its path on a node, for use in a setting."""
        assert "/" not in name, name
        assert self.key_files.get(name, content) == content, f"two different files are named {name}"
        self.key_files[name] = content
        return f"{ETC}/{KEYS}/{name}"

    def add_dkim_key(self, domain: str, selector: str, pem: bytes) -> None:
        """Sign the mail of `domain` with the private key `pem`."""
        self.dkim.append(DkimKeySettings(domain, selector, self.add_key_file(f"dkim-{domain}-{selector}.pem", pem)))
