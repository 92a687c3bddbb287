# The program `redlock`, for jobs that run in containers and for `provision` in compose.yaml.
# Build it in the root of the repository: docker build --file deploy/docker/Dockerfile --tag redlock .
FROM rust:1.100-slim-trixie AS build
WORKDIR /redlock
COPY . .
RUN cargo install --path crates/redlock-cli --locked --root /usr/local

FROM debian:trixie-slim
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /usr/local/bin/redlock /usr/local/bin/redlock
# `nobody`. Kubernetes can check only numbers against `runAsNonRoot`.
USER 65534:65534
ENTRYPOINT ["redlock"]
