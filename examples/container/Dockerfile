# The command `paxos` as an image. Build it at the top of the source tree:
#   docker build --file examples/container/Dockerfile --tag paxos:0.5.4 .

# This image has a C compiler that knows C23, and the headers of OpenSSL.
FROM python:3.15-trixie AS build
WORKDIR /src
COPY LICENSE NOTICE README.md pyproject.toml setup.py ./
COPY wheels wheels
# The package contains the pages of `paxos help`.
COPY docs docs
COPY paxos paxos
RUN python -m venv /opt/paxos && /opt/paxos/bin/pip install --no-cache-dir ".[archive,cli]"

FROM python:3.15-slim-trixie
COPY --from=build /opt/paxos /opt/paxos
ENV PATH=/opt/paxos/bin:$PATH
# There is no VOLUME line on purpose. With it, require_mount would accept an anonymous volume, which is easily lost.
RUN useradd --no-log-init --uid 10001 paxos && install --directory --owner paxos --mode 700 /var/lib/paxos
USER 10001
# `paxos run` finds your modules here. Mount them, or copy them in an image of your own.
WORKDIR /app
# Redis clients, other nodes, clients of your class, metrics
EXPOSE 6379 7101 7201 9464
ENTRYPOINT ["paxos"]
CMD ["run"]
