"""A pytest plugin with which redis-py sees Redis 8.4 in `INFO`. Tests of `FT.HYBRID` skip older servers."""

from redis._parsers.helpers import _RedisCallbacks, parse_info


def parse_as_8_4(reply):
    return parse_info(reply) | {"redis_version": "8.4.0"}


_RedisCallbacks["INFO"] = parse_as_8_4
