"""LangGraph's store, which finds each item by a search, also to replace or delete it."""

import pytest
from langgraph.store.redis import RedisStore
from sentence_transformers import DIMENSIONS

ANN = ("memories", "user-ann")
BOB = ("memories", "user-bob")


@pytest.fixture
def store(url, embeddings):
    index = {"dims": DIMENSIONS, "embed": embeddings, "fields": ["text"]}
    with RedisStore.from_conn_string(url, index=index) as store:
        store.setup()
        store.put(ANN, "food", {"text": "loves pizza and pasta"})
        store.put(ANN, "job", {"text": "works as a plumber"})
        store.put(BOB, "food", {"text": "likes Italian food"})
        yield store


def test_an_item_is_replaced_and_deleted_only_in_its_namespace(store):
    store.put(ANN, "food", {"text": "is vegan"})
    assert store.get(ANN, "food").value == {"text": "is vegan"}
    assert sorted(item.key for item in store.search(ANN)) == ["food", "job"]

    store.delete(ANN, "food")
    assert store.get(ANN, "food") is None
    assert store.get(BOB, "food").value == {"text": "likes Italian food"}


def test_namespaces_are_found_by_prefix_and_suffix(store):
    store.put(("settings",), "theme", {"text": "dark"})
    assert store.list_namespaces(prefix=("memories",)) == [ANN, BOB]
    assert store.list_namespaces(suffix=("user-bob",)) == [BOB]


def test_items_are_found_by_meaning_within_a_namespace(store):
    [item] = store.search(ANN, query="Italian food", limit=1)
    assert (item.namespace, item.key) == (ANN, "food")
