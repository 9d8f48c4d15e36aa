"""Compares the mail settings of a cluster's nodes.

profile       the settings of one node that are marked `SHARED`, without secrets
exchange      how nodes send each other their profiles, and remember them
differences   what differs between profiles, in words
comparison    the consequences for one node: reports, and the domains that it must not refuse
"""
