# One image for servers, cluster nodes and workers. Build it in the root of a checkout:
#   docker build -f deploy/Dockerfile -t blixard .
# With `--target standalone`, nothing is compiled, and the image cannot be a cluster node.
ARG BASE=docker.io/library/python:3.15-slim-trixie
ARG RUST=docker.io/library/rust:1.100-trixie

FROM $BASE AS base

# For a single server and for workers. It comes first, so that no builder needs the Rust image for it.
FROM base AS standalone
# Group 0 can write, because some platforms run containers with an arbitrary user in that group.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates procps tini \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --home-dir /var/lib/blixard --no-create-home blixard \
    && install -d -o 10001 -g 0 -m 770 /var/lib/blixard /secrets/owner /secrets/worker \
    && python3 -m venv /opt/blixard
ENV PATH=/opt/blixard/bin:/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin
COPY pyproject.toml scripts/constraints.txt /usr/src/blixard/
RUN cd /usr/src/blixard \
    && python -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["project"]["dependencies"], sep="\n")' \
        <pyproject.toml >requirements.txt \
    && pip install --no-cache-dir -r requirements.txt -c constraints.txt
COPY LICENSE README.md /usr/src/blixard/
COPY src /usr/src/blixard/src
RUN pip install --no-cache-dir --no-deps /usr/src/blixard

# The data directory is below the mount point, so that it is private even if the volume's root is not.
ENV HOME=/var/lib/blixard BLIXARD_STORAGE__DATA_DIR=/var/lib/blixard/data
USER 10001:10001
EXPOSE 3020
# The init reaps the processes that a crashed worker leaves behind.
ENTRYPOINT ["tini", "-s", "--", "blixard"]
CMD ["serve", "--host", "0.0.0.0"]

# Compiling the cluster store takes about ten minutes, so this stage copies as few files as possible.
FROM $RUST AS store
COPY --from=base /usr/local /usr/local
RUN ldconfig && python3 -m venv /venv
COPY native/hiqlite /source/blixard/native/hiqlite
COPY src/blixard/errors.py /source/blixard/
COPY src/blixard/system/installation.py /source/blixard/system/
COPY src/blixard/core/cluster/binding.py /source/blixard/core/cluster/
RUN BLIXARD_CACHE=/cache PYTHONPATH=/source /venv/bin/python -m blixard.core.cluster.binding \
    && mkdir /wheels && cp /cache/native/wheels/*/*.whl /wheels/

FROM standalone AS cluster
COPY --from=store /wheels /usr/src/blixard/
USER root
RUN HOME=/root pip install --no-cache-dir --no-deps /usr/src/blixard/*.whl
USER 10001:10001
