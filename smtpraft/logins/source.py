"""The former home of `parse_users`."""

from __future__ import annotations

from smtpraft.logins.node import parse_users

__all__ = ["parse_users"]
