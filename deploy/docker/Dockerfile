# Builds an image for each role, and the image "server", which runs all four roles:
#
#   docker build -f deploy/docker/Dockerfile --target server -t norikv-server .
#
# To record the source of an image in its labels, add:
#
#   --build-arg SOURCE=URL_OF_THE_REPOSITORY --build-arg REVISION="$(git rev-parse HEAD)"
#
# These images share their layers and differ only in the program that they start. They contain the
# programs and their libraries, but no shell. The separate image "secrets" runs
# distribute-secrets for the Compose files.

FROM debian:13-slim AS build
COPY deploy/install-deps /src/deploy/install-deps
RUN /src/deploy/install-deps build && rm -rf /var/lib/apt/lists/*
COPY --from=docker.io/mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/
COPY deploy/toolchain /src/deploy/toolchain
RUN /src/deploy/toolchain install /opt/toolchain && micromamba clean --all --yes
ENV PATH=/opt/toolchain/bin:$PATH
COPY . /src
WORKDIR /src
RUN cmake --preset release && cmake --build --preset release --target node && \
    DESTDIR=/programs cmake --install build/release --prefix /usr --strip

FROM build AS files
RUN deploy/docker/collect /programs /files /tools

FROM scratch AS secrets
COPY --from=files /tools /
ENV PATH=/usr/bin
USER 10001:10001

FROM scratch AS node
ARG VERSION=0.13.0
ARG REVISION=unknown
ARG SOURCE=unknown
LABEL org.opencontainers.image.title="NoriKV" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$REVISION" \
      org.opencontainers.image.source="$SOURCE"
COPY --from=files /files /
ENV PATH=/usr/bin NORIKV_DATA_DIR=/var/lib/norikv
USER 10001:10001
WORKDIR /
VOLUME /var/lib/norikv
# These are the ports for gRPC, gossip and HTTP.
EXPOSE 7447/tcp 7447/udp 8080/tcp

FROM node AS gateway
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s \
    CMD ["norikv-gateway", "--ready", "/var/lib/norikv"]
ENTRYPOINT ["norikv-gateway"]

FROM node AS shardhost
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s \
    CMD ["norikv-shardhost", "--ready", "/var/lib/norikv"]
ENTRYPOINT ["norikv-shardhost"]

FROM node AS gossip
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s \
    CMD ["norikv-gossip", "--ready", "/var/lib/norikv"]
ENTRYPOINT ["norikv-gossip"]

FROM node AS admin
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s \
    CMD ["norikv-admin", "--ready", "/var/lib/norikv"]
ENTRYPOINT ["norikv-admin"]

FROM node AS server
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s \
    CMD ["norikv-server", "--ready", "/var/lib/norikv"]
ENTRYPOINT ["norikv-server"]
