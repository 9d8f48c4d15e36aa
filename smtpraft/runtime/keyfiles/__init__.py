"""Reads the files that hold secrets, keys and certificates, in the forms in which people and other programs save them.

files    reads a file, explains why it cannot be read, and undoes what editors add
secrets  tokens, passwords and the cluster secret
pem      private keys, certificate chains and certificate authorities
blocks   finds the keys and certificates in PEM, DER and bare base64
der      the fields of a certificate, as bytes

No error quotes a file's content. Importing these modules loads the standard library only, so that commands start fast.

A file may be UTF-8 or UTF-16, with or without a byte-order mark, and with any line endings.

- A token is one word of printable ASCII, with any blank lines and spaces around it.
- A password is one line, but not a line of Postfix's `sasl_passwd`. Blank lines are ignored.
- A private key may have text or certificates around it, or be in rspamd's Ed25519 form.
- Certificates may be in any order, have the private key among them, or be PKCS #7. A truncated file and a signing
  request are refused.
"""
