"""The TLS code that our SMTP server and client share.

certificate   reads names and the public key from a certificate
certificates  loads and validates the node's own certificates
groups        the key exchange groups that outgoing connections may prefer
issuers       finds out whether a certificate lacks its chain
layer         a TLS transport for asyncio protocols
server        selects a certificate by SNI and runs the server's handshake
threads       computes the steps of handshakes
"""
