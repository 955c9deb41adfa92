package main

import (
	"context"
	"fmt"
	"log"

	"github.com/hibiken/asynq"
)

// startAsynq enqueues each number as a task, which a server in the same process completes.
func startAsynq(mode string, addresses []string) step {
	options := map[string]asynq.RedisConnOpt{
		"haproxy":  asynq.RedisClientOpt{Addr: addresses[0]},
		"sentinel": asynq.RedisFailoverClientOpt{MasterName: "mymaster", SentinelAddrs: addresses},
		"cluster":  asynq.RedisClusterClientOpt{Addrs: addresses},
	}[mode]

	complete := func(_ context.Context, task *asynq.Task) error {
		fmt.Println("completed", string(task.Payload()))
		return nil
	}
	if err := asynq.NewServer(options, asynq.Config{}).Start(asynq.HandlerFunc(complete)); err != nil {
		log.Fatal(err)
	}

	client := asynq.NewClient(options)
	return func(_, number string) error {
		if _, err := client.Enqueue(asynq.NewTask("number", []byte(number))); err != nil {
			return err
		}
		fmt.Println("acknowledged", number)
		return nil
	}
}
