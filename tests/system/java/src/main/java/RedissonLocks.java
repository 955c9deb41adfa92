import java.util.Scanner;
import java.util.UUID;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;

import org.redisson.Redisson;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/**
 * Takes and releases locks through Redisson with default settings, and counts those that stay held.
 * The locks are reentrant, so that happens if a resent command takes one twice.
 *
 * <p>Its arguments are the addresses of the Sentinels. It reports as Program in programs.py expects.
 */
public class RedissonLocks {
    private static final int WORKERS = 12;
    /** A report waits until each worker has released this many more locks. */
    private static final int LOCKS_PER_REPORT = 5;

    private static final AtomicInteger held = new AtomicInteger();
    private static final AtomicInteger errors = new AtomicInteger();

    public static void main(String[] sentinels) throws InterruptedException {
        var config = new Config();
        var servers = config.useSentinelServers().setMasterName("mymaster");
        for (var address : sentinels) {
            servers.addSentinelAddress("redis://" + address);
        }
        var client = Redisson.create(config);

        var workers = Stream.generate(() -> new Semaphore(0)).limit(WORKERS).toList();
        for (var successes : workers) {
            new Thread(() -> repeat(client, successes)).start();
        }

        for (var input = new Scanner(System.in); input.hasNextLine(); input.nextLine()) {
            workers.forEach(Semaphore::drainPermits);
            for (var successes : workers) {
                successes.acquire(LOCKS_PER_REPORT);
            }
            System.out.printf("{\"held\": %d, \"errors\": %d}%n", held.get(), errors.get());
        }
        System.exit(0);
    }

    private static void repeat(RedissonClient client, Semaphore successes) {
        while (true) {
            var lock = client.getLock("lock-" + UUID.randomUUID());
            try {
                lock.lock();
                lock.unlock();
                if (lock.isLocked()) {
                    held.incrementAndGet();
                }
                successes.release();
            } catch (RuntimeException error) {
                errors.incrementAndGet();
                error.printStackTrace();
            }
        }
    }
}
