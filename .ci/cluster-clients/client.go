package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	ctx := context.Background()
	var options redis.ClusterOptions
	for _, port := range strings.Split(os.Getenv("PORTS"), ",") {
		options.Addrs = append(options.Addrs, "127.0.0.1:"+port)
	}
	client := redis.NewClusterClient(&options)
	for turn := 1; !exists("stop"); turn++ {
		key, lines := fmt.Sprint("go-redis:", turn%20), ""
		pipeline := client.Pipeline()
		for number := 4 * turn; number < 4*turn+4; number++ {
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
