"""A Celery task that appends its number to the file `done`. As a program, this adds the tasks."""

import os
import sys
import time

from celery import Celery
from kombu.exceptions import OperationalError

app = Celery("celery_jobs", broker=os.environ["REDIS_URL"])
app.conf.update(task_acks_late=True, task_ignore_result=True)
done = os.open("done", os.O_APPEND | os.O_CREAT | os.O_WRONLY)


@app.task
def job(number):
    os.write(done, b"%d\n" % number)


def add(number):
    while True:
        try:
            return job.delay(number)
        except OperationalError as error:
            print(error, file=sys.stderr)
            time.sleep(1)


if __name__ == "__main__":
    for number in range(int(os.environ["JOBS"])):
        # The workers should keep up, so that leaders are killed while tasks are added.
        while number % 1000 == 0 and app.connection().default_channel.client.llen("celery") > 20_000:
            time.sleep(1)
        add(number)
