"""The SMTP server: receives messages, submits them to the cluster, and replies 250 once they are committed."""
