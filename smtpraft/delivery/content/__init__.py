"""Converts a message's content into a form that the next server accepts. No I/O.

text          detects what a message needs, and keeps its form for each kind of server
header        drops confidential fields, repairs the header and folds long fields
asciiheader   encodes UTF-8 header fields in ASCII
author        puts a route's own address into `From:`
marks         reads whether a program has sent a message, or has passed it on
mime          re-encodes parts that have long lines, or 8-bit text for a server without 8BITMIME
encoding      quoted-printable and base64
lines         finds and breaks lines over 998 octets
"""
