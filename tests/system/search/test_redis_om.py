"""Redis OM models. The library sends its queries in dialect 1."""

import pytest
from redis_om import EmbeddedJsonModel, Field, HashModel, JsonModel, SchemaDetector


class Customer(HashModel, index=True):
    email: str = Field(index=True)
    age: int = Field(index=True, sortable=True)
    bio: str = Field(index=True, full_text_search=True)


class Address(EmbeddedJsonModel, index=True):
    city: str = Field(index=True)


class Order(JsonModel, index=True):
    address: Address
    items: list[str] = Field(index=True)
    paid: bool = Field(index=True)


@pytest.fixture(autouse=True)
def indexes(url):
    SchemaDetector().run()


def test_hashes_are_found_by_tags_numbers_and_text():
    ann = Customer(email="ann@example.com", age=41, bio="She climbs mountains").save()
    bob = Customer(email="bob@example.org", age=29, bio="He bakes bread").save()
    eve = Customer(email="eve@example.com", age=35, bio="She sells bread").save()

    def find(condition):
        return Customer.find(condition).sort_by("age").all()

    assert find(Customer.email == ann.email) == [ann]
    assert find(Customer.email.endswith(".com")) == [eve, ann]
    assert find((Customer.age < 30) | (Customer.age > 40)) == [bob, ann]
    assert find((Customer.email != bob.email) & (Customer.bio % "bread")) == [eve]


def test_documents_are_found_by_nested_fields_and_arrays():
    tea = Order(address=Address(city="New York"), items=["tea", "cup"], paid=True).save()
    jam = Order(address=Address(city="York"), items=["jam"], paid=False).save()

    assert Order.find(Order.address.city == "York").all() == [jam]
    assert Order.find(Order.items << ["cup"]).all() == [tea]
    assert set(Order.all_pks()) == {tea.pk, jam.pk}


def test_a_query_sees_an_update_and_a_deletion_at_once():
    order = Order(address=Address(city="York"), items=["jam"], paid=False).save()
    is_paid = Order.paid == True  # noqa: E712
    assert Order.find(is_paid).count() == 0

    order.update(paid=True)
    assert Order.find(is_paid).all() == [order]

    Order.delete(order.pk)
    assert Order.find(is_paid).count() == 0
