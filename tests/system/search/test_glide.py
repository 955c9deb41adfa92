"""The search commands of valkey-glide."""

import struct

import glide
from glide import ft


def point(position):
    return struct.pack("<f", position)


async def test_documents_are_found_filtered_grouped_and_deleted(address):
    client = await glide.GlideClient.create(glide.GlideClientConfiguration([glide.NodeAddress(*address)]))
    attributes = glide.VectorFieldAttributesFlat(1, glide.DistanceMetricType.L2, glide.VectorType.FLOAT32)
    schema = [glide.TagField("color"), glide.VectorField("point", glide.VectorAlgorithm.FLAT, attributes)]
    await ft.create(client, "items", schema)
    for position, color in enumerate(["red", "red", "red,blue", "green"]):
        await client.hset(f"item:{position}", {"color": color, "point": point(position)})

    assert await ft.list(client) == [b"items"]
    assert (await ft.info(client, "items"))[b"num_docs"] == 4

    green = await ft.search(client, "items", "@color:{green}", None)
    assert green == [1, {b"item:3": {b"color": b"green", b"point": point(3)}}]

    by_color = glide.FtAggregateGroupBy(["@color"], [glide.FtAggregateReducer("COUNT", [], "count")])
    options = glide.FtAggregateOptions(clauses=[by_color])
    groups = await ft.aggregate(client, "items", "-@color:{blue} @color:{red}", options)
    assert groups == [{b"color": b"red", b"count": b"2"}]

    async def nearest(condition):
        options = glide.FtSearchOptions(params={"origin": point(0)})
        _, hits = await ft.search(client, "items", f"{condition}=>[KNN 3 @point $origin]", options)
        return list(hits)

    # The farthest of these matches the filter best.
    assert await nearest("(@color:{red} | @color:{blue})") == [b"item:0", b"item:1", b"item:2"]

    await client.delete(["item:0"])
    assert await nearest("*") == [b"item:1", b"item:2", b"item:3"]

    await ft.dropindex(client, "items")
    assert await ft.list(client) == []
    await client.close()
