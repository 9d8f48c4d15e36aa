"""Machines that come, move and go: `member invite`, `join`, `member move`, and the DNS records of a removed member."""
