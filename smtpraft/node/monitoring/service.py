"""Collects what the rules of the troubles need to know of the document, the keys and the backups."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from smtpraft.admin.troubles.service import NextKey, RetiredKey, ServiceFacts
from smtpraft.config import Config
from smtpraft.node.mail import MailService
from smtpraft.service.backups import awaits_old_cluster, last_backup
from smtpraft.service.keys import KeyState


def service_facts(mail: MailService[Any], config: Config, to_wall_ms: Callable[[int], int]) -> ServiceFacts:
    """Return the facts as this node has them in memory."""

    def seconds(cluster_ms: int) -> float:
        return to_wall_ms(cluster_ms) / 1000

    backup, is_adopted = last_backup(mail.records), mail.document.is_adopted
    keys = mail.rotation.not_signing if is_adopted else []
    return ServiceFacts(
        revision=mail.document.revision,
        grows_by_invitation=not config.cluster.found,
        awaits_old_cluster=awaits_old_cluster(mail.records),
        last_backup=None if backup is None else seconds(backup.time_ms),
        has_two_secrets=is_adopted and mail.vault.has_two_secrets,
        next_keys=[
            NextKey(key.name, seconds(key.since_ms), key.seen_ms and seconds(key.seen_ms + key.wait_ms))
            for key in keys
            if key.state is KeyState.NEXT
        ],
        retired_keys=[
            RetiredKey(key.name, seconds(key.record_needed_until_ms(config.delivery.expire_s)))
            for key in keys
            if key.state is KeyState.RETIRED
        ],
    )
