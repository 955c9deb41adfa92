// Failover writes through a go-redis FailoverClient with default settings, and counts the writes
// that were lost or doubled without an error. Its arguments are the addresses of the Sentinels.
//
// It reports as Program in ../../programs.py expects.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
)

const (
	// Half of the workers set their keys, and the others increment them.
	workers = 20
	// A report waits until each worker has had this many more acknowledgements.
	writesPerReport = 30
)

var (
	ctx    = context.Background()
	mutex  sync.Mutex
	report = map[string]int64{"lost": 0, "doubled": 0, "errors": 0, "slowest_ms": 0}
)

func record(problem string, details ...any) {
	log.Println(problem, details)
	mutex.Lock()
	defer mutex.Unlock()
	report[problem]++
}

// setter writes rising numbers. None may replace a number below an acknowledged one.
func setter(client *redis.Client, key string) func() error {
	var next, acknowledged int
	return func() error {
		next++
		reply, err := client.SetArgs(ctx, key, next, redis.SetArgs{Get: true}).Result()
		if err != nil && !errors.Is(err, redis.Nil) {
			return err
		}

		if old, _ := strconv.Atoi(reply); old < acknowledged {
			record("lost", key, acknowledged, old)
		}
		acknowledged = next
		return nil
	}
}

// incrementer counts. The count may rise by at most one for each call.
func incrementer(client *redis.Client, key string) func() error {
	var most int64
	return func() error {
		most++
		count, err := client.Incr(ctx, key).Result()
		if err != nil {
			return err
		}

		if count > most {
			record("doubled", key, most, count)
		}
		most = count
		return nil
	}
}

func repeat(write func() error, successes *atomic.Int64) {
	for {
		start := time.Now()
		if err := write(); err != nil {
			record("errors", err)
		} else {
			successes.Add(1)
		}

		mutex.Lock()
		report["slowest_ms"] = max(report["slowest_ms"], time.Since(start).Milliseconds())
		mutex.Unlock()
	}
}

func main() {
	client := redis.NewFailoverClient(&redis.FailoverOptions{MasterName: "mymaster", SentinelAddrs: os.Args[1:]})

	var successes [workers]atomic.Int64
	for worker := 0; worker < workers; worker += 2 {
		go repeat(setter(client, fmt.Sprint("number-", worker)), &successes[worker])
		go repeat(incrementer(client, fmt.Sprint("count-", worker)), &successes[worker+1])
	}

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		for worker := range workers {
			successes[worker].Store(0)
		}
		for worker := range workers {
			for successes[worker].Load() < writesPerReport {
				time.Sleep(10 * time.Millisecond)
			}
		}

		mutex.Lock()
		json.NewEncoder(os.Stdout).Encode(report)
		report["slowest_ms"] = 0
		mutex.Unlock()
	}
}
