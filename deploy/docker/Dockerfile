# A node. Build at the root of the source: docker build -f deploy/docker/Dockerfile -t localhost/smtpraft .
FROM python:3.15-slim-bookworm AS build
SHELL ["/bin/bash", "-o", "pipefail", "-c"]
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# What pip installs: the source, which takes minutes to compile, or a wheel that lies in it.
ARG PACKAGE=.
RUN python -m venv /opt/smtpraft \
    && /opt/smtpraft/bin/python -m pip install --no-cache-dir --require-hashes --only-binary=:all: -r release/requirements.txt \
    && SMTPRAFT_REQUIRE_EXTENSIONS=1 /opt/smtpraft/bin/python -m pip install --no-cache-dir --no-deps "$PACKAGE"

FROM python:3.15-slim-bookworm
# Without trusted roots there is no MTA-STS, no ACME, and no login at a smart host. nano is for `config edit`.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates libcap2-bin nano \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /opt/smtpraft /opt/smtpraft
COPY deploy/docker/serve-low-ports deploy/docker/smtpraft-low-ports /usr/local/bin/
# The copy of setpriv is for smtpraft-low-ports. No other program can gain a privilege.
RUN useradd --system --uid 2525 --user-group --no-create-home --home-dir /var/lib/smtpraft smtpraft \
    && install -d -o smtpraft -g smtpraft -m 0700 /var/lib/smtpraft \
    && find /usr/bin /usr/sbin -type f -perm /6000 -exec chmod ug-s {} + \
    && install -D /usr/bin/setpriv /usr/local/libexec/setpriv-bind \
    && setcap cap_net_bind_service=ep /usr/local/libexec/setpriv-bind
ENV PATH=/opt/smtpraft/bin:$PATH \
    EDITOR=nano \
    SMTPRAFT_MANAGER=container \
    SMTPRAFT_NODE__DATA_DIR=/var/lib/smtpraft
USER 2525:2525
VOLUME /var/lib/smtpraft
EXPOSE 25 80 465 587 2525 5001 8025
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s \
    CMD ["python", "-c", "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8025/livez', timeout=2)"]
ENTRYPOINT ["smtpraft"]
CMD ["serve"]
