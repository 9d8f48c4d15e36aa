"""`smtpraft sendmail`: the traditional interface, also installed as /usr/sbin/sendmail, mailq and newaliases."""
