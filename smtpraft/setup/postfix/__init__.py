"""`smtpraft setup --from-postfix`: turns the files of Postfix and opendkim into the plan of a cluster."""
