"""`smtpraft help`, the manual page and the completions, made from the declarations in `cli/parser/`."""
