# A node's spam filter, with a milter on localhost:11332: docker build -t localhost/smtpraft-rspamd deploy/rspamd
FROM debian:bookworm-slim
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates rspamd && rm -rf /var/lib/apt/lists/*
COPY local.d/ /etc/rspamd/local.d/
RUN useradd --uid 2526 --user-group --no-create-home --shell /usr/sbin/nologin filter \
    && chown -R filter:filter /var/lib/rspamd
USER 2526:2526
VOLUME /var/lib/rspamd
CMD ["rspamd", "--no-fork"]
