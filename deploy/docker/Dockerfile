# The daemon, without torch. Build it in the root of a checkout:
#
#     docker build -f deploy/docker/Dockerfile -t rendezvousd .
#     docker run -p 29400:29400 -e RENDEZVOUSD_TOKEN rendezvousd

FROM python:3.11-slim AS build
COPY pyproject.toml constraints.txt README.md LICENSE /src/
COPY deploy/rendezvousd.toml /src/deploy/
COPY docs /src/docs
COPY proto /src/proto
COPY rendezvousd /src/rendezvousd
COPY client /src/client
RUN python -m venv /opt/rendezvousd \
    && /opt/rendezvousd/bin/pip install --no-cache-dir --constraint /src/constraints.txt '/src[http]'

FROM python:3.11-slim
COPY --from=build /opt/rendezvousd /opt/rendezvousd
RUN install -d -o 65532 -g 65532 /var/lib/rendezvousd
ENV PATH=/opt/rendezvousd/bin:$PATH \
    XDG_STATE_HOME=/var/lib \
    RENDEZVOUSD_HTTP=127.0.0.1:8080
USER 65532:65532
EXPOSE 29400
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s \
    CMD ["python", "-c", "from urllib.request import urlopen; urlopen('http://127.0.0.1:8080/healthz')"]
ENTRYPOINT ["rendezvousd"]
