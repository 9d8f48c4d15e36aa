"""The SMTP and LMTP client, from resolving a host name to the replies after the final dot."""
