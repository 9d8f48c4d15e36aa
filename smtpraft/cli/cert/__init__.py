"""The actions of `smtpraft cert`. The check of certificates is in `checks/`."""
