// Ordinary use of a library with default settings, as test_client_faults.py describes.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"time"
)

const (
	lists = 10
	pause = 100 * time.Millisecond
)

var (
	ctx      = context.Background()
	errWrong = errors.New("wrong answer")
)

// A step writes one number, and prints "acknowledged" and "completed" as it gets there.
type step func(list, number string) error

func main() {
	library, mode, addresses := os.Args[1], os.Args[2], os.Args[3:]
	starters := map[string]func(string, []string) step{
		"go-redis": startGoRedis,
		"rueidis":  startRueidis,
		"asynq":    startAsynq,
	}
	run := starters[library](mode, addresses)

	for number := 1; ; number++ {
		err := run(fmt.Sprint(library, ":", number%lists), strconv.Itoa(number))
		if errors.Is(err, errWrong) {
			fmt.Println("wrong", number, err)
		} else if err != nil {
			fmt.Println("failed", number, time.Now().Format(time.RFC3339Nano), err)
		}
		time.Sleep(pause)
	}
}
