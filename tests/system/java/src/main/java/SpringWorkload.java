import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.data.redis.autoconfigure.DataRedisAutoConfiguration;
import org.springframework.cache.Cache;
import org.springframework.data.redis.cache.RedisCacheManager;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.StringRedisTemplate;
import org.springframework.data.redis.core.script.RedisScript;
import org.springframework.data.redis.listener.ChannelTopic;
import org.springframework.data.redis.listener.RedisMessageListenerContainer;

/** Spring Boot with Lettuce: the template, a script, the cache and a message listener. */
@ImportAutoConfiguration(DataRedisAutoConfiguration.class)
class SpringWorkload implements Workload {
    private static final RedisScript<String> GET = RedisScript.of("return redis.call('get', KEYS[1])", String.class);

    private final StringRedisTemplate redis;
    private final Cache cache;
    private final BlockingQueue<String> messages = new LinkedBlockingQueue<>();

    static Workload start(Mode mode, List<String> addresses) {
        var nodes = String.join(",", addresses);
        Map<String, Object> properties = switch (mode) {
            case HAPROXY -> Map.of("spring.data.redis.url", "redis://" + nodes);
            case SENTINEL -> Map.of(
                "spring.data.redis.sentinel.master", "mymaster",
                "spring.data.redis.sentinel.nodes", nodes);
            case CLUSTER -> Map.of("spring.data.redis.cluster.nodes", nodes);
        };
        return new SpringApplicationBuilder(SpringWorkload.class).properties(properties).run().getBean(Workload.class);
    }

    SpringWorkload(StringRedisTemplate redis, LettuceConnectionFactory connections) {
        this.redis = redis;
        cache = RedisCacheManager.create(connections).getCache("spring");

        var listeners = new RedisMessageListenerContainer();
        listeners.setConnectionFactory(connections);
        listeners.addMessageListener(
            (message, pattern) -> messages.add(new String(message.getBody())), ChannelTopic.of("spring"));
        listeners.afterPropertiesSet();
        listeners.start();
    }

    @Override
    public void push(String list, String number) {
        redis.opsForList().rightPush(list, number);
    }

    @Override
    public void exercise(String prefix, String number) throws InterruptedException {
        redis.opsForValue().set(prefix + "value", number, Duration.ofHours(1));
        Workload.expect("script", number, redis.execute(GET, List.of(prefix + "value")));

        cache.putIfAbsent(number, number);
        Workload.expect("cache", number, cache.get(number, String.class));

        redis.convertAndSend("spring", number);
        Workload.receive(messages, number);
    }
}
