"""Machines that come and go: `member invite`, `join`, and the DNS records of a member that was removed."""
