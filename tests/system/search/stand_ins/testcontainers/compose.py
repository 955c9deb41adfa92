"""Stands in for testcontainers: each service is the running server at `REDIS_URL`."""

import os
from urllib.parse import urlparse


class DockerCompose:
    def __init__(self, **_options):
        self.url = urlparse(os.environ["REDIS_URL"])

    def start(self):
        pass

    def stop(self):
        pass

    def get_service_host_and_port(self, _service, _port):
        return self.url.hostname, self.url.port
