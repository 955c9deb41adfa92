package main

import (
	"errors"
	"fmt"
	"time"

	"github.com/redis/go-redis/v9"
)

// startGoRedis uses a transaction, a script and a subscription.
func startGoRedis(mode string, addresses []string) step {
	// With several addresses and no master name, this is a cluster client.
	options := redis.UniversalOptions{Addrs: addresses}
	if mode == "sentinel" {
		options.MasterName = "mymaster"
	}
	client := redis.NewUniversalClient(&options)
	messages := client.Subscribe(ctx, "go-redis").Channel()
	script := redis.NewScript("return redis.call('hget', KEYS[1], 'number')")

	return func(list, number string) error {
		if err := client.RPush(ctx, list, number).Err(); err != nil {
			return err
		}
		fmt.Println("acknowledged", number)

		key := list + ":hash"
		transaction := client.TxPipeline()
		transaction.HSet(ctx, key, "number", number)
		transaction.Expire(ctx, key, time.Hour)
		if _, err := transaction.Exec(ctx); err != nil {
			return err
		}

		read, err := script.Run(ctx, client, []string{key}).Text()
		if err != nil && !errors.Is(err, redis.Nil) {
			return err
		}
		if read != number {
			return fmt.Errorf("%w: the script has read %q", errWrong, read)
		}

		if err := client.Publish(ctx, "go-redis", number).Err(); err != nil {
			return err
		}
		for {
			select {
			case message := <-messages:
				if message.Payload == number {
					fmt.Println("completed", number)
					return nil
				}
			case <-time.After(time.Second):
				return errors.New("the message has not arrived")
			}
		}
	}
}
