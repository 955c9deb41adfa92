"""The Python client of SageDB, over its HTTP API. See docs/clients.md."""

from sagedb_client.client import Client
from sagedb_client.error import ClientError

__all__ = ["Client", "ClientError"]
