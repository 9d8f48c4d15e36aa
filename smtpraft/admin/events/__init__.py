"""Recent events and rates as one node saw them, for the status page, `smtpraft events` and `smtpraft top`."""
