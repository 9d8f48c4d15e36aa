"""Judges failed deliveries. Each node judges each route by its own attempts; all of `mx:` is one route.

    replies     what a reply is about
    blame       whose fault a broken session is
    records     what has happened on each route
    deferrals   rules 1 and 2: what is deferred
    share       rule 3: the share of the recipients that fail
    waiting     rule 4: the mail that is stuck
    harm        rule 5: the mail that does not arrive
    troubles    what the operator is told
    tallies     waiting and returned mail by destination, whatever the rules say

*Own* mail is that of a user or a trusted client, and all other clients are *strangers*. A message is *returned* when it
fails for good.

docs/failures.md states the rules. Rules 3 to 5 change no delivery, except that rule 2 asks whether rule 3 holds. A
change of a rule must improve the scores of `python -m tests.days`.
"""
