"""Judges failed deliveries. Each node judges each route by its own attempts; all of `mx:` is one route.

    replies     what a reply is about
    blame       whose fault a broken session is
    records     what has happened on each route
    deferrals   rules 1 and 2: what is deferred
    share       rule 3: the share of the recipients that fail
    waiting     rule 4: the mail that is stuck
    troubles    what the operator is told

docs/failures.md states the rules. Rules 3 and 4 change no delivery, except that rule 2 asks whether rule 3 holds.
"""
