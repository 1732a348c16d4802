// Command app sends its arguments as a command with go-redis, and prints the error.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/redis/go-redis/v9"
)

func main() {
	options, err := redis.ParseURL(os.Getenv("REDIS_URL"))
	if err != nil {
		log.Fatal(err)
	}
	options.ReadTimeout = -1 // A slow host must not cause a retry.

	var args []any
	for _, arg := range os.Args[1:] {
		args = append(args, arg)
	}
	if err := redis.NewClient(options).Do(context.Background(), args...).Err(); err != nil {
		fmt.Println("rejected:", err)
	}
}
