"""The S3 bucket `backups` in SeaweedFS, and a proxy that injects faults."""

import collections
import http.client
import http.server
import json
import random
import re
import time

from support.processes import free_ports, run, until

ACCESS_KEY = "AKIANEVERINLOGS"
SECRET = "secretNeverInLogs"
CHUNK_BYTES = 65536


class Bucket:
    def __init__(self, processes):
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET}]
        identity = {"name": "sage", "credentials": credentials, "actions": ["Admin"]}
        (processes.directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

        self.port = free_ports()
        flags = ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]
        flags += ["-dir=.", "-volume.max=100", "-master.volumeSizeLimitMB=256"]
        for index, service in enumerate(["s3", "filer", "master", "volume"]):
            port = self.port + 2 * index
            flags += [f"-{service}.port={port}", f"-{service}.port.grpc={port + 1}"]

        processes.spawn("weed", "weed", "server", *flags)
        until("the bucket exists", lambda: self.request("PUT", "") is not None)

    def request(self, method, path, *curl_flags):
        signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", f"{ACCESS_KEY}:{SECRET}"]
        signed += ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        return run(
            "curl", "-sfm5", "-X", method, *signed, *curl_flags, f"127.0.0.1:{self.port}/backups{path}"
        )

    def list(self, folder):
        return re.findall("<Key>(.*?)</Key>", self.request("GET", f"?list-type=2&prefix={folder}%2F"))


class Proxy(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, bucket):
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.bucket = bucket
        self.counts = collections.Counter()

        # This share of the requests is throttled, and as many downloads end half way
        # (Litestream #1433, #1082).
        self.fault_share = 0
        self.bytes_per_second = None
        self.unlistable_folders = []
        self.folders_without_conditional_writes = []
        self.has_object_lock = False

    def environment(self):
        return {
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_ENDPOINT": f"http://127.0.0.1:{self.server_port}",
        }

    def handle_error(self, *_):
        """Killed nodes break their connections."""


class Forwarder(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def forward(self):
        size = int(self.headers.get("content-length", 0))
        request = b"".join(self.rfile.read(length) for _, length in self.paced("up", size))
        status, headers, body = self.respond_to(request)

        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("content-length", len(body))
        self.end_headers()

        if (self.command, status) == ("GET", 200) and random.random() < self.server.fault_share:
            self.server.counts["dropped"] += 1
            self.close_connection = True
            body = body[: len(body) // 2]
        for offset, length in self.paced("down", len(body)):
            self.wfile.write(body[offset : offset + length])

    do_GET = do_PUT = do_POST = do_DELETE = forward

    def respond_to(self, body):
        proxy = self.server
        operation = "LIST" if "list-type" in self.path else self.command
        proxy.counts[operation] += 1

        if "if-none-match" in self.headers and self.is_in(proxy.folders_without_conditional_writes):
            return 501, [], b"<Error><Code>NotImplemented</Code></Error>"
        if operation == "PUT" and proxy.has_object_lock and "x-amz-checksum-sha256" not in self.headers:
            message = "Content-MD5 OR x-amz-checksum- HTTP header is required"
            return 400, [], f"<Error><Code>InvalidRequest</Code><Message>{message}</Message></Error>".encode()
        # Some stores lack the deletion of several objects.
        if operation == "POST":
            return 501, [], b"<Error><Code>NotImplemented</Code></Error>"
        if operation == "LIST" and self.is_in(proxy.unlistable_folders):
            return 403, [], b"<Error><Code>AccessDenied</Code></Error>"
        if random.random() < proxy.fault_share:
            proxy.counts["throttled"] += 1
            # The headers contain the access key, which the node must not log.
            return 503, [], f"<Error><Code>SlowDown</Code>{self.headers}</Error>".encode()

        upstream = http.client.HTTPConnection("127.0.0.1", proxy.bucket.port)
        upstream.request(self.command, self.path, body, self.headers)
        response = upstream.getresponse()
        return response.status, response.getheaders(), response.read()

    def is_in(self, folders):
        return any(folder in self.path for folder in folders)

    def paced(self, direction, size):
        """The offsets and lengths of the chunks of a body, at the speed of the link."""
        for offset in range(0, size, CHUNK_BYTES):
            length = min(CHUNK_BYTES, size - offset)
            self.server.counts[direction] += length
            if self.server.bytes_per_second:
                time.sleep(length / self.server.bytes_per_second)
            yield offset, length
