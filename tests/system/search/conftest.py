"""Tests that `test_search_suites.py` runs in another environment, against the server at `REDIS_URL`."""

import os
from urllib.parse import urlsplit

import pytest
import redis
from langchain_core.embeddings import Embeddings
from sentence_transformers import SentenceTransformer

# Redis OM reads this when it is imported.
os.environ["REDIS_OM_URL"] = os.environ["REDIS_URL"]
# Otherwise Haystack reports its use to its makers.
os.environ["HAYSTACK_TELEMETRY_ENABLED"] = "False"


class MiniLM(Embeddings):
    def embed_documents(self, texts):
        return SentenceTransformer().encode(texts).tolist()

    def embed_query(self, text):
        return self.embed_documents([text])[0]


@pytest.fixture
def embeddings():
    return MiniLM()


@pytest.fixture
def url():
    """The URL of the server, whose keys and indexes are deleted first."""
    url = os.environ["REDIS_URL"]
    with redis.Redis.from_url(url) as client:
        client.flushdb()
    return url


@pytest.fixture
def address(url):
    """The host and the port of that server."""
    parts = urlsplit(url)
    return parts.hostname, parts.port
