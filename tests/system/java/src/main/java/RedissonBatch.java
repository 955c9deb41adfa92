import org.redisson.Redisson;
import org.redisson.api.BatchOptions;
import org.redisson.api.BatchOptions.ExecutionMode;
import org.redisson.config.Config;

/** Increments a counter twice in each kind of batch, without results, and prints the counts. Its argument is a URL. */
public class RedissonBatch {
    public static void main(String[] args) {
        var config = new Config();
        config.useSingleServer().setAddress(args[0]);
        var redis = Redisson.create(config);

        for (var mode : ExecutionMode.values()) {
            var batch = redis.createBatch(BatchOptions.defaults().executionMode(mode).skipResult());
            batch.getAtomicLong(mode.name()).incrementAndGetAsync();
            batch.getAtomicLong(mode.name()).incrementAndGetAsync();
            try {
                batch.execute();
                System.out.println(mode + " " + redis.getAtomicLong(mode.name()).get());
            } catch (RuntimeException error) {
                System.out.println(mode + " " + error);
            }
        }
        System.exit(0);
    }
}
