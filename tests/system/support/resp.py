"""A Redis connection that never resends or reconnects, for tests that count replies."""


class Connection:
    """An error reply raises `ConnectionError`, as a broken connection does."""

    def __init__(self, socket):
        self.socket = socket
        self.replies = socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.replies.close()
        self.socket.close()

    def call(self, *args):
        [reply] = self.pipeline(args)
        return reply

    def pipeline(self, *commands):
        request = bytearray()
        for command in commands:
            request += b"*%d\r\n" % len(command)
            for arg in command:
                encoded = str(arg).encode()
                request += b"$%d\r\n%s\r\n" % (len(encoded), encoded)

        self.socket.sendall(request)
        return [self.read_reply() for _ in commands]

    def read_reply(self):
        line = self.replies.readline().decode()
        if not line.endswith("\r\n"):
            raise ConnectionError("connection closed")

        match line[0], line[1:-2]:
            case "+", text:
                return text
            case ":", number:
                return int(number)
            case "$" | "*", "-1":
                return None
            case "$", length:
                return self.read_string(int(length))
            case "*", count:
                return [self.read_reply() for _ in range(int(count))]
            case _:
                raise ConnectionError(line.strip())

    def read_string(self, length):
        data = self.replies.read(length + 2)
        if len(data) < length + 2:
            raise ConnectionError("connection closed")
        return data[:length].decode()
