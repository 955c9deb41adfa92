// Pushes to lists through go-redis, as test_cluster_clients.py describes.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	ctx := context.Background()
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: os.Args[1:]})

	for batch := 1; !exists("stop"); batch++ {
		key, lines := fmt.Sprint("go-redis:", batch%20), ""
		pipeline := client.Pipeline()
		for number := 4 * batch; number < 4*batch+4; number++ {
			pipeline.RPush(ctx, key, number)
			lines += fmt.Sprintln(key, number)
		}

		if _, err := pipeline.Exec(ctx); err != nil {
			log.Print(err)
		} else {
			fmt.Print(lines)
		}
		time.Sleep(10 * time.Millisecond)
	}

	err := client.ForEachMaster(ctx, func(ctx context.Context, node *redis.Client) error {
		keys := node.Scan(ctx, 0, "go-redis:*", 3).Iterator()
		for keys.Next(ctx) {
			fmt.Println(keys.Val(), "scanned")
		}
		return keys.Err()
	})
	if err != nil {
		log.Fatal(err)
	}
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
