package main

import (
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/redis/rueidis"
)

// startRueidis uses client-side caching.
func startRueidis(mode string, addresses []string) step {
	// rueidis finds out by itself whether the server is a cluster.
	options := rueidis.ClientOption{InitAddress: addresses}
	if mode == "sentinel" {
		options.Sentinel.MasterSet = "mymaster"
	}
	client, err := rueidis.NewClient(options)
	if err != nil {
		log.Fatal(err)
	}

	return func(list, number string) error {
		if err := client.Do(ctx, client.B().Rpush().Key(list).Element(number).Build()).Error(); err != nil {
			return err
		}
		fmt.Println("acknowledged", number)

		// An earlier step has cached the end of this list, so only an invalidation shows the new one.
		for range 100 {
			last, err := client.DoCache(ctx, client.B().Lindex().Key(list).Index(-1).Cache(), time.Hour).ToString()
			if err != nil {
				return err
			}
			if last == number {
				fmt.Println("completed", number)
				return nil
			}
			time.Sleep(10 * time.Millisecond)
		}
		return errors.New("the cache is stale")
	}
}
