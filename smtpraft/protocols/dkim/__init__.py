"""DKIM signing and verifying (RFC 6376; Ed25519: RFC 8463). The only I/O is reading key files.

canonical   the canonical form of header fields and body
author      the domain in `From:`, parsed leniently, which selects the key
addresses   the addresses in `From:`, parsed strictly, for checking a user's rights
keys        loads and checks private keys
record      judges a key's record in DNS
signer      builds the `DKIM-Signature:` fields of a message
verifier    checks those of a message that arrives
result      its result for one signature

`cryptography` is imported only when a key is used, so a node without keys does not need it.
"""
