"""`smtpraft snapshot` and `smtpraft recover`: backups, and the new clusters that begin with one."""
