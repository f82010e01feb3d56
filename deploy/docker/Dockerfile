# Images of NoriKV: one for each role, and `server` with norikv-server, which runs all four.
#
#   docker build -f deploy/docker/Dockerfile --target server -t norikv-server .
#
# Two labels say where an image comes from:
#
#   --build-arg SOURCE=URL_OF_THE_REPOSITORY --build-arg REVISION="$(git rev-parse HEAD)"
#
# All have the same layers and differ in the program that they start.  There is no shell in them,
# only the programs and the libraries that they are linked with.  The image `secrets` is apart: it
# has deploy/make-secrets, for the compose files.

FROM debian:12-slim AS build
COPY deploy/install-deps /src/deploy/install-deps
RUN /src/deploy/install-deps build && rm -rf /var/lib/apt/lists/*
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
ARG VERSION=0.7.0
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
# gRPC of clients, and UDP between nodes; HTTP.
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
