import java.time.Instant;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.TimeUnit;

/** Ordinary use of a library with default settings, as test_client_faults.py describes. */
public interface Workload {
    int LISTS = 10;
    int PAUSE_MILLIS = 100;

    enum Mode { HAPROXY, SENTINEL, CLUSTER }

    /** Appends to a list, which shows whether a write was lost or doubled. */
    void push(String list, String number);

    /** Uses the library's other features, in ways that are safe to resend. */
    void exercise(String prefix, String number) throws Exception;

    static void main(String[] args) throws InterruptedException {
        var library = args[0];
        var mode = Mode.valueOf(args[1].toUpperCase());
        var addresses = List.of(args).subList(2, args.length);
        Workload workload = switch (library) {
            case "spring" -> SpringWorkload.start(mode, addresses);
            case "jedis" -> new JedisWorkload(mode, addresses);
            case "redisson" -> new RedissonWorkload(mode, addresses);
            default -> throw new IllegalArgumentException(library);
        };

        for (var number = 1; ; number++) {
            var list = library + ":" + number % LISTS;
            try {
                workload.push(list, String.valueOf(number));
                System.out.println("acknowledged " + number);
                workload.exercise("{" + list + "}:", String.valueOf(number));
                System.out.println("completed " + number);
            } catch (AssertionError error) {
                System.out.println("wrong " + number + " " + error);
            } catch (Exception error) {
                System.out.println("failed " + number + " " + Instant.now() + " " + error + ", " + error.getCause());
            }
            Thread.sleep(PAUSE_MILLIS);
        }
    }

    static void expect(String what, Object expected, Object actual) {
        if (!expected.equals(actual)) {
            throw new AssertionError(what + ": " + actual + " instead of " + expected);
        }
    }

    /** A subscriber misses messages while it reconnects, so that is a failure, not a wrong answer. */
    static void receive(BlockingQueue<String> messages, String expected) throws InterruptedException {
        while (true) {
            var message = messages.poll(1, TimeUnit.SECONDS);
            if (message == null) {
                throw new IllegalStateException("the message has not arrived");
            }
            if (message.equals(expected)) {
                return;
            }
        }
    }
}
