"""Judges failed deliveries. Each node judges each route by its own attempts; all of `mx:` is one route.

    replies     what a reply is about
    blame       whose fault a broken session is
    records     what has happened on each route
    deferrals   what is deferred: a sender's pause, and the limit on returns
    share       whether a route is failing: the share of the recipients that fail
    waiting     the mail that is stuck
    harm        the mail that does not arrive
    troubles    what the operator is told
    tallies     waiting and returned mail by destination, whatever the rules say

*Own* mail is that of a user or a trusted client, and all other clients are *strangers*. A message is *returned* when it
fails for good.

docs/routes.md and ARCHITECTURE.md state the rules, under "When deliveries fail" and "When a delivery fails".
`share`, `waiting` and `harm` change no delivery, except that the limit on returns
asks whether the route is failing. A change of a rule must improve the scores of `python -m tests.days`.
"""
