"""Clients that work in threads of the test."""

import threading
import time


class Workers:
    """One thread for each endpoint calls `step(connection)` until `stop` or the end of a `with` block.

    After an error, a thread connects again.
    """

    def __init__(self, endpoints, step, retry_seconds=0.05):
        self.step = step
        self.retry_seconds = retry_seconds
        self.errors = []
        self.is_running = True

        self.threads = [
            threading.Thread(target=self.work, args=[endpoint], daemon=True) for endpoint in endpoints
        ]
        for thread in self.threads:
            thread.start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()
        self.join()

    def stop(self):
        self.is_running = False

    def join(self):
        for thread in self.threads:
            thread.join()

    def work(self, endpoint):
        while self.is_running:
            try:
                with endpoint.connect() as connection:
                    while self.is_running:
                        self.step(connection)
            except OSError as error:
                self.errors.append(error)
                time.sleep(self.retry_seconds)
