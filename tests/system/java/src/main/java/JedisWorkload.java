import java.util.List;
import java.util.stream.Collectors;

import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.RedisClient;
import redis.clients.jedis.RedisClusterClient;
import redis.clients.jedis.RedisSentinelClient;
import redis.clients.jedis.UnifiedJedis;

/** Jedis: pooled connections, a pipeline and a script. */
class JedisWorkload implements Workload {
    private final UnifiedJedis redis;

    JedisWorkload(Mode mode, List<String> addresses) {
        var nodes = addresses.stream().map(HostAndPort::from).collect(Collectors.toSet());
        redis = switch (mode) {
            case HAPROXY -> RedisClient.create(nodes.iterator().next());
            case SENTINEL -> RedisSentinelClient.builder().masterName("mymaster").sentinels(nodes).build();
            case CLUSTER -> RedisClusterClient.create(nodes);
        };
    }

    @Override
    public void push(String list, String number) {
        redis.rpush(list, number);
    }

    @Override
    public void exercise(String prefix, String number) {
        var key = prefix + "hash";
        try (var pipeline = redis.pipelined()) {
            var written = pipeline.hset(key, "number", number);
            var read = pipeline.hget(key, "number");
            pipeline.sync();

            // This throws if the write has failed.
            written.get();
            Workload.expect("pipeline", number, read.get());
        }

        Workload.expect("script", number, redis.eval("return redis.call('hget', KEYS[1], 'number')", 1, key));
    }
}
