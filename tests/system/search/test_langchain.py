"""The vector store, the chat history and the semantic cache of langchain-redis."""

import pytest
from langchain_core.outputs import Generation
from langchain_redis import RedisChatMessageHistory, RedisSemanticCache, RedisVectorStore
from redisvl.query.filter import Tag


@pytest.mark.parametrize("storage", ["hash", "json"])
def test_the_vector_store_finds_texts_by_meaning_and_metadata(url, embeddings, storage):
    schema = [{"name": "topic", "type": "tag"}]
    store = RedisVectorStore(
        embeddings, redis_url=url, index_name="facts", storage_type=storage, metadata_schema=schema
    )
    topics = [{"topic": "pets"}, {"topic": "pets"}, {"topic": "money"}]
    store.add_texts(["cats purr", "dogs bark", "stocks fell"], topics, keys=["cats", "dogs", "stocks"])

    def nearest(**options):
        [document] = store.similarity_search("a kitten", k=1, **options)
        return document.page_content

    assert nearest() == "cats purr"
    assert nearest(filter=Tag("topic") == "money") == "stocks fell"

    store.delete(["cats"])
    assert nearest() == "dogs bark"


def test_each_session_has_its_own_history_in_order(url):
    # This class cannot read FT.INFO in RESP3, which is the default in redis-py 8.
    url += "?protocol=2"
    ann = RedisChatMessageHistory("session-ann", redis_url=url)
    bob = RedisChatMessageHistory("session-bob", redis_url=url)
    ann.add_user_message("Where is my parcel?")
    bob.add_user_message("My parcel is broken.")
    ann.add_ai_message("It arrives today.")

    assert [message.content for message in ann.messages] == ["Where is my parcel?", "It arrives today."]
    assert [message["content"] for message in ann.search_messages("parcel")] == ["Where is my parcel?"]

    ann.clear()
    assert (len(ann), len(bob)) == (0, 1)


def test_the_semantic_cache_answers_only_similar_prompts(url, embeddings):
    cache = RedisSemanticCache(embeddings, redis_url=url)
    cache.update("What is the capital of France?", "model", [Generation(text="Paris")])

    assert cache.lookup("Which city is the capital of France?", "model") == [Generation(text="Paris")]
    assert cache.lookup("How do I boil an egg?", "model") is None
