"""Outgoing mail: scheduling, routes, the SMTP and LMTP client, Maildir delivery and bounces."""

from __future__ import annotations

from smtpraft.delivery.delivery import Delivery
from smtpraft.delivery.interfaces import LeaseHolder, MailQueue
from smtpraft.delivery.outcomes import DeliveryMetrics
from smtpraft.delivery.routes import Destination, Routes, parse_destination
from smtpraft.delivery.services import DeliveryServices

__all__ = [
    "Delivery",
    "DeliveryMetrics",
    "DeliveryServices",
    "Destination",
    "LeaseHolder",
    "MailQueue",
    "Routes",
    "parse_destination",
]
