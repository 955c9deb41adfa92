import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.autoconfigure.ssl.SslAutoConfiguration;
import org.springframework.boot.data.redis.autoconfigure.DataRedisAutoConfiguration;
import org.springframework.context.event.EventListener;
import org.springframework.session.FindByIndexNameSessionRepository;
import org.springframework.session.data.redis.RedisIndexedSessionRepository;
import org.springframework.session.data.redis.config.annotation.web.http.EnableRedisIndexedHttpSession;
import org.springframework.session.events.SessionExpiredEvent;

/** Prints how many sessions a user has, before and after one expires. Its arguments are Spring's properties. */
@EnableRedisIndexedHttpSession
@ImportAutoConfiguration({SslAutoConfiguration.class, DataRedisAutoConfiguration.class})
public class SpringSessions {
    private static final CompletableFuture<SessionExpiredEvent> expired = new CompletableFuture<>();

    public static void main(String[] args) throws Exception {
        try (var context = SpringApplication.run(SpringSessions.class, args)) {
            var sessions = context.getBean(RedisIndexedSessionRepository.class);
            var session = sessions.createSession();
            session.setAttribute(FindByIndexNameSessionRepository.PRINCIPAL_NAME_INDEX_NAME, "bob");
            sessions.save(session);
            System.out.println(sessions.findByPrincipalName("bob").size());

            session.setMaxInactiveInterval(Duration.ofSeconds(1));
            sessions.save(session);
            expired.get(1, TimeUnit.MINUTES);
            System.out.println(sessions.findByPrincipalName("bob").size());
        }
    }

    @EventListener
    void onExpiry(SessionExpiredEvent event) {
        expired.complete(event);
    }
}
