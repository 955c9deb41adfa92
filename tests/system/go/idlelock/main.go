// Holds a rueidis lock for 10 seconds, and fails if it loses the lock. Its argument is an address.
package main

import (
	"context"
	"log"
	"os"
	"time"

	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
)

func main() {
	locker, err := rueidislock.NewLocker(rueidislock.LockerOption{
		ClientOption:   rueidis.ClientOption{InitAddress: os.Args[1:]},
		NoLoopTracking: true,
		// On a busy machine, a commit can take longer than the default of 20 ms.
		TryNextAfter: time.Second,
	})
	if err != nil {
		log.Fatal(err)
	}

	held, release, err := locker.TryWithContext(context.Background(), "idle")
	if err != nil {
		log.Fatal(err)
	}
	defer release()

	select {
	case <-held.Done():
		log.Fatal("the lock is lost")
	case <-time.After(10 * time.Second):
	}
}
