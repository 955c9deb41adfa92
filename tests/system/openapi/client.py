"""Uses the package `sagedb`, which openapi-python-client has generated. The argument is a node's URL."""

import sys

from sagedb import Client
from sagedb.api.many_keys import transact
from sagedb.api.one_key import add_to_counter, get_value, put_value
from sagedb.api.the_process import cluster
from sagedb.models import CompareBody, ErrorBody, OpBody, OpName, TxnBody

client = Client(sys.argv[1], raise_on_unexpected_status=True)


def call(operation, **arguments):
    reply = operation.sync(client=client, **arguments)
    assert not isinstance(reply, ErrorBody), reply
    return reply


call(put_value, key="greeting", body="hello")
print(call(get_value, key="greeting").value)

print(call(add_to_counter, key="ann").value)
print(call(add_to_counter, key="ann", by="9007199254740994").value)
print(call(add_to_counter, key="scores", member="ann", by="1.5").score)

transfer = TxnBody(
    if_=[CompareBody(key="ann", min_=5)],
    then=[OpBody(op=OpName.INCR, key="ann", by=-5), OpBody(op=OpName.INCR, key="bob", by=5)],
)
print(call(transact, body=transfer).results[1].value)

print(len(call(cluster).groups))
