# An image with the Ostraka server, the command line and rclone. Build it from the root of the repository:
#   docker build --file deploy/container/Dockerfile --tag ostraka .
ARG PYTHON=3.15

FROM python:${PYTHON}-slim AS build
WORKDIR /source
COPY requirements/run.txt requirements/
# Download all dependencies and verify their hashes. Later steps install only from /packages.
RUN python3 -m venv /build \
 && /build/bin/pip download --no-deps --only-binary :all: --require-hashes --requirement requirements/run.txt --dest /packages \
 && /build/bin/pip install --no-index --find-links /packages hatchling
COPY pyproject.toml CHANGELOG.md LICENSE ./
COPY cli cli
COPY client client
COPY server server
# The wheel includes the manual, for `ostraka docs`.
COPY docs docs
COPY deploy/README.md deploy/
# sqlite-utils depends on pip only to install its plugins, so pip is removed again.
RUN /build/bin/hatchling build --target wheel --directory /packages \
 && python3 -m venv --without-pip /opt/ostraka \
 && /build/bin/pip --python /opt/ostraka/bin/python install --no-index --find-links /packages 'ostraka[server,cli]' \
 && /build/bin/pip --python /opt/ostraka/bin/python uninstall --yes pip
# backup.sh uploads with rclone, which is a single file that needs only the C library.
RUN apt-get update \
 && apt-get download rclone \
 && dpkg-deb --extract rclone_*.deb /rclone \
 && install /rclone/usr/bin/rclone /opt/ostraka/bin/ \
 && install -D --mode=0644 /rclone/usr/share/doc/rclone/copyright /opt/ostraka/share/doc/rclone/copyright

FROM python:${PYTHON}-slim
COPY --from=build /opt/ostraka /opt/ostraka
COPY deploy/container/healthcheck.py deploy/backup.sh /opt/ostraka/
COPY deploy/container/node.toml /etc/ostraka/
# A new volume inherits the owner of its mount point.
RUN install --directory --owner=65532 --group=65532 --mode=0700 /var/lib/ostraka \
 && install --directory --owner=65532 --group=65532 --mode=0755 /etc/ostraka/certs
ENV PATH=/opt/ostraka/bin:$PATH \
    OSTRAKA_CONFIG=/etc/ostraka/node.toml \
    OSTRAKA_CA=/etc/ostraka/certs/ca.crt \
    OSTRAKA_CERT=/etc/ostraka/certs/tls.crt \
    OSTRAKA_KEY=/etc/ostraka/certs/tls.key
USER 65532:65532
VOLUME /var/lib/ostraka
EXPOSE 7401 7501 9401
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s --retries=5 \
    CMD ["python", "/opt/ostraka/healthcheck.py", "/healthz"]
ENTRYPOINT ["ostraka"]
CMD ["serve"]
