"""TLS for outgoing connections.

requirements  the TLS requirements for a session with one server
client        the state that a node's connections share, and the handshake
layer         the TLS layer between a socket and a session
dane          checks a certificate against TLSA records
failure       the reasons why TLS failed
"""
