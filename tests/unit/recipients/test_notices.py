"""Who gets a notification, by the cluster's level and the mail store's state."""

from __future__ import annotations

from collections.abc import Sequence

from smtpraft.features import Feature
from smtpraft.node.notices import NoticeRecipients
from smtpraft.spool.recordclient import Records

from .test_lookup import Store, Town

ANNA = "anna@example.org"


def notified(town: Town, address: str, level: int = Feature.ADDRESSED_NOTICES) -> Sequence[str] | None:
    found: list[Sequence[str] | None] = []
    NoticeRecipients(town.book, town.book, level=lambda: level).find(address, found.append)
    (recipients,) = found
    return recipients


async def test_recipients_are_named_only_if_they_differ_and_all_members_can_read_them(records: Records) -> None:
    town = Town(records, Store("lmtp", (ANNA,)))
    await town.alias("sales@example.org", ANNA)
    assert notified(town, "sales@example.org") == (ANNA,)
    assert notified(town, "sales@example.org", Feature.ADDRESSED_NOTICES - 1) == ()
    for address in (ANNA, "nobody@example.org", "sales@far.example"):
        assert notified(town, address) == ()


async def test_a_store_that_is_down_postpones_only_what_its_answer_could_redirect(records: Records) -> None:
    town = Town(records, Store("lmtp", None), recipients="known")
    await town.alias("@example.com", ANNA)
    assert notified(town, ANNA) == ()
    assert notified(town, "anna+shop@example.org") is None
    assert notified(town, "anybody@example.com") is None


async def test_a_notification_for_a_users_tag_waits_until_the_store_says_whether_it_takes_tags(
    records: Records,
) -> None:
    town = Town(records, Store("lmtp", None), recipients="known")
    await town.user(ANNA)
    assert notified(town, ANNA) == ()
    assert notified(town, "anna+shop@example.org") is None
    assert notified(town, "abuse@example.org") is None  # without a mailbox, it goes to the postmaster
    town.store.known = {ANNA}
    assert notified(town, "anna+shop@example.org") == (ANNA,)


async def test_a_double_bounce_goes_where_mail_for_the_postmaster_goes(records: Records) -> None:
    town = Town(records, Store("lmtp", (ANNA,)), postmaster="admins@example.org")
    await town.alias("admins@example.org", ANNA, "help@far.example")
    assert notified(town, "") == (ANNA, "help@far.example")
    assert notified(town, "", Feature.DOUBLE_BOUNCES - 1) == ()
    assert notified(Town(records, Store("lmtp", (ANNA,))), "") == ()  # `postmaster` has no mailbox
