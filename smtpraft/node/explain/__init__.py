"""`smtpraft explain`: a real SMTP session on parts that change nothing, and the report of what it did."""
