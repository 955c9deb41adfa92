"""The document store and the retriever of valkey-haystack."""

import pytest
from haystack import Document
from haystack_integrations.components.retrievers.valkey import ValkeyEmbeddingRetriever
from haystack_integrations.document_stores.valkey import ValkeyDocumentStore


def ids(documents):
    return [document.id for document in documents]


def test_documents_are_retrieved_filtered_and_deleted(address):
    store = ValkeyDocumentStore([address], embedding_dim=2, metadata_fields={"topic": str, "year": int})
    documents = [
        Document("cats", "cats purr", embedding=[1.0, 0.0], meta={"topic": "pets", "year": 2020}),
        Document("dogs", "dogs bark", embedding=[0.6, 0.8], meta={"topic": "pets", "year": 2024}),
        Document("bonds", "bonds fell", embedding=[0.0, 1.0], meta={"topic": "money", "year": 2024}),
    ]
    store.write_documents(documents)
    assert store.count_documents() == 3

    def nearest(**options):
        return ValkeyEmbeddingRetriever(document_store=store).run([1.0, 0.0], **options)["documents"]

    assert ids(nearest()) == ["cats", "dogs", "bonds"]
    assert [document.score for document in nearest()] == pytest.approx([0, 0.4, 1])

    # In dialect 1, the negation would cover both conditions.
    not_money = {"field": "meta.topic", "operator": "!=", "value": "money"}
    recent = {"field": "meta.year", "operator": ">", "value": 2020}
    assert ids(nearest(filters={"operator": "AND", "conditions": [not_money, recent]})) == ["dogs"]

    store.delete_documents(["dogs"])
    assert store.delete_by_filter(recent) == 1
    assert store.filter_documents() == documents[:1]
    store.close()
