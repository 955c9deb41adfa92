// Enqueues an asynq task, and prints the statistics of its queue as JSON. Its argument is an address.
package main

import (
	"encoding/json"
	"log"
	"os"

	"github.com/hibiken/asynq"
)

func main() {
	options := asynq.RedisClientOpt{Addr: os.Args[1]}
	task, err := asynq.NewClient(options).Enqueue(asynq.NewTask("mail", nil))
	if err != nil {
		log.Fatal(err)
	}

	queue, err := asynq.NewInspector(options).GetQueueInfo(task.Queue)
	if err != nil {
		log.Fatal(err)
	}
	json.NewEncoder(os.Stdout).Encode(queue)
}
