"""Reads the files that hold secrets, keys and certificates, in the forms in which people and other programs save them.

files    reads a file, explains why it cannot be read, and undoes what editors add
secrets  tokens, passwords and the cluster secret
pem      private keys, certificate chains and certificate authorities
blocks   finds the keys and certificates in PEM, DER and bare base64
der      the fields of a certificate, as bytes

No error quotes a file's content. Importing these modules loads the standard library only, so that commands start fast.
"""
