# The mail store of a domain: docker build -t smtpraft-dovecot deploy/dovecot
FROM debian:bookworm-slim
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends dovecot-imapd dovecot-lmtpd && rm -rf /var/lib/apt/lists/*
COPY dovecot.conf /etc/dovecot/
COPY mail-user prepare-store start /usr/local/bin/
RUN useradd --uid 2527 --user-group --no-create-home --shell /usr/sbin/nologin vmail \
    && ln -s /run/dovecot-local.conf /etc/dovecot/local.conf
# Dovecot starts as root, and runs logins, authentication and mailboxes as three other users.
VOLUME /srv/mail
EXPOSE 24 993 12345
CMD ["start"]
