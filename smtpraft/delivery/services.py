"""Everything that `Delivery` gets from the rest of its node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from random import Random

from smtpraft.delivery.copies.keeper import MailboxCopies
from smtpraft.delivery.couriers.network import Network
from smtpraft.delivery.interfaces import FindRecipients, LeaseHolder, MailQueue, Peers, QueueSigner, RecordStore
from smtpraft.delivery.smtp.tokens import AccessTokens
from smtpraft.runtime.sandbox import Sandbox
from smtpraft.runtime.tasks import OnFailure
from smtpraft.spool.types import MessageId


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryServices:
    """No field has a default, so that a node cannot forget one."""

    # The cluster.
    client: MailQueue
    node: LeaseHolder
    lease_s: float
    cluster_id: bytes
    records: RecordStore | None
    peers: Peers | None
    """Without it, no mail is reassigned to another node."""
    nodes: Callable[[], int]
    """Returns the cluster's current size."""
    level: Callable[[], int]
    flush: Callable[[Sequence[MessageId]], Awaitable[object]] | None
    """Makes messages due now. It is called for those that a change of routes has given a new destination."""

    # Names and addresses.
    hostname: str
    local_domains: Sequence[str]
    """These are never routed by `mx:`."""
    delimiters: str
    """The characters that begin the tag of a sender."""
    is_us: Callable[[str], bool]
    """Recognises the cluster's own names and addresses."""
    find_recipients: FindRecipients | None
    """Without it, a notification goes to the sender's address as it is."""
    discarding_rule: Callable[[str], str]
    """Names the rule that discards the notifications for an address, if there is one."""
    on_store_refusal: Callable[[str], None]
    """Gets each address that a route's server fails."""

    # Credentials.
    signer: QueueSigner | None
    """Signs notifications, and renews our signatures after a conversion."""
    tokens: AccessTokens | None
    """Routes with XOAUTH2 need them."""

    # The process.
    copies: MailboxCopies | None
    """Its owner starts and closes it."""
    data_dir: str
    free_bytes_min: int
    """The files for converted texts leave this much of `data_dir`'s disk free."""
    rng: Random
    sandbox: Sandbox
    """Runs conversions, notifications and trial runs. `InProcess` gives no protection from poison messages."""
    network: Network | None
    """With it, SMTP and LMTP sessions and the lookups of `mx:` routes run in other processes."""
    grace_left_s: Callable[[float], float]
    """Takes a lifetime, and returns for how much longer no such mail may expire; see `node/expiry_grace.py`."""
    loaded_max: int
    """See `delivery.LOADED_MAX`."""
    on_failure: OnFailure | None
    """Called for a task that has failed, in place of the process's supervisor."""
