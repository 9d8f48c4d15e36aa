"""`smtpraft backup`, `restore`, `snapshot` and `recover`: backups, and the new clusters that begin with one."""
