import java.io.FileInputStream;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.ArrayList;
import java.util.List;
import java.util.Scanner;
import java.util.TreeSet;
import java.util.UUID;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;

import javax.net.ssl.TrustManagerFactory;

import org.redisson.Redisson;
import org.redisson.api.RedissonClient;
import org.redisson.api.map.event.EntryExpiredListener;
import org.redisson.config.Config;

/** Reports the Redisson answers that depend on the reply of PUBLISH. See test_load_balancer.py. */
public class RedissonCounts {
    private static final int ENTRIES = 50;
    /** A sum that waits for too few clients is often right by chance. */
    private static final int SUMS = 40;
    /** Redisson looks for expired entries every 5 seconds. */
    private static final int EVENTS_SECONDS_MAX = 20;

    public static void main(String[] args) throws Exception {
        // With only two clients, some node has no subscriber.
        var clients = List.of(connect(), connect());
        var adders = clients.stream().map(client -> client.getLongAdder("adder")).toList();
        adders.forEach(adder -> adder.add(10));

        for (var input = new Scanner(System.in); input.hasNextLine(); input.nextLine()) {
            try {
                var events = countExpiryEvents(clients);
                var sums = new TreeSet<Long>();
                for (var call = 0; call < SUMS; call++) {
                    sums.add(adders.get(call % adders.size()).sum());
                }
                System.out.printf("{\"expiry events\": %s, \"distinct sums\": %s}%n", events, sums);
            } catch (RuntimeException error) {
                error.printStackTrace();
                System.out.println("{}");
            }
        }
        System.exit(0);
    }

    /** Each client listens to a cache of its own, so that some listener is not at the leader. */
    private static List<AtomicInteger> countExpiryEvents(List<RedissonClient> clients) throws InterruptedException {
        var counts = new ArrayList<AtomicInteger>();
        var missing = new CountDownLatch(clients.size() * ENTRIES);
        for (var client : clients) {
            var count = new AtomicInteger();
            counts.add(count);

            var cache = client.<Integer, Integer>getMapCache("cache-" + UUID.randomUUID());
            cache.addListener((EntryExpiredListener<Integer, Integer>) event -> {
                count.incrementAndGet();
                missing.countDown();
            });
            for (var key = 0; key < ENTRIES; key++) {
                cache.fastPut(key, key, 1, TimeUnit.SECONDS);
            }
        }

        missing.await(EVENTS_SECONDS_MAX, TimeUnit.SECONDS);
        return counts;
    }

    private static RedissonClient connect() throws Exception {
        var authorities = KeyStore.getInstance(KeyStore.getDefaultType());
        authorities.load(null);
        try (var file = new FileInputStream(System.getenv("CA_FILE"))) {
            authorities.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(file));
        }
        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(authorities);

        var config = new Config().setSslTrustManagerFactory(trust);
        config.useSingleServer().setAddress(System.getenv("REDIS_URL"));
        return Redisson.create(config);
    }
}
