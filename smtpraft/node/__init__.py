"""The server process, `smtpraft serve`, and its SMTP workers. Nothing here imports `smtpraft.cli`."""
