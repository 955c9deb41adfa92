"""LangGraph's conformance tests, for the capabilities that the async saver for Redis has."""

import importlib
import os

import pytest
from langgraph.checkpoint.redis.aio import AsyncRedisSaver

CAPABILITIES = ["put", "put_writes", "get_tuple", "list", "delete_thread", "prune"]


def conformance_tests():
    for capability in CAPABILITIES:
        module = importlib.import_module(f"langgraph.checkpoint.conformance.spec.test_{capability}")
        yield from getattr(module, f"ALL_{capability.upper()}_TESTS")


@pytest.mark.parametrize("test", list(conformance_tests()))
async def test_the_saver_conforms(test):
    async with AsyncRedisSaver.from_conn_string(os.environ["REDIS_URL"]) as saver:
        await test(saver)
