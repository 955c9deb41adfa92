import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

import org.redisson.Redisson;
import org.redisson.api.RedissonClient;
import org.redisson.client.codec.StringCodec;
import org.redisson.config.Config;

/** Redisson: a lock, a map and a topic. */
class RedissonWorkload implements Workload {
    private final RedissonClient redis;
    private final BlockingQueue<String> messages = new LinkedBlockingQueue<>();

    RedissonWorkload(Mode mode, List<String> addresses) {
        var urls = addresses.stream().map(address -> "redis://" + address).toArray(String[]::new);
        var config = new Config();
        switch (mode) {
            case HAPROXY -> config.useSingleServer().setAddress(urls[0]);
            case SENTINEL -> config.useSentinelServers().setMasterName("mymaster").addSentinelAddress(urls);
            case CLUSTER -> config.useClusterServers().addNodeAddress(urls);
        }

        redis = Redisson.create(config);
        redis.getTopic("redisson").addListener(String.class, (channel, message) -> messages.add(message));
    }

    @Override
    public void push(String list, String number) {
        redis.getList(list, StringCodec.INSTANCE).add(number);
    }

    @Override
    public void exercise(String prefix, String number) throws InterruptedException {
        var map = redis.<String, String>getMap(prefix + "map");
        var lock = redis.getLock(prefix + "lock:" + number);
        lock.lock();
        try {
            map.fastPut(number, number);
        } finally {
            lock.unlock();
        }

        redis.getTopic("redisson").publish(number);
        Workload.receive(messages, number);

        // By default, `get` asks a replica, which may lag. `putIfAbsent` asks the master.
        var value = map.get(number);
        Workload.expect("map", number, value != null ? value : map.putIfAbsent(number, "lost"));
    }
}
