"""Handles mail whose owner cannot reach its destination: probes the destination, and moves the mail to another node.

A node has *no way out* to a destination if it gets no SMTP reply from there at all, so that the fault may lie in its
own network.
"""
