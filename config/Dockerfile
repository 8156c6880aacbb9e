# An image with one node in it. From the repository's root: docker build --tag dynamis --file config/Dockerfile .
FROM rust:1.90-slim-bookworm AS build
WORKDIR /source
COPY . .
# For --version: --build-arg DYNAMIS_COMMIT=$(git rev-parse --short HEAD)
ARG DYNAMIS_COMMIT
RUN cargo build --release --locked --bin dynamis-server

FROM debian:bookworm-slim
RUN groupadd --system --gid 999 dynamis && useradd --system --uid 999 --gid 999 --home-dir /data dynamis
RUN install --directory --owner=dynamis --group=dynamis /data
COPY --from=build /source/target/release/dynamis-server /usr/local/bin/
# For backups to S3.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
USER 999:999
VOLUME /data
# The subcommands restore and import keep their checkpoints in the working directory.
WORKDIR /data
# Clients, cluster clients, other nodes, metrics, Sentinel clients.
EXPOSE 6379 7379 16379 9121 26379
ENTRYPOINT ["dynamis-server", "--dir", "/data", "--bind", "* -::*", "--admin-port", "9121", "--admin-bind", "* -::*"]
