package understudy_test

import (
	"context"
	"errors"
	"fmt"
	"log"

	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

// This example writes a key only while it holds a lock.
func ExampleClient_Lock() {
	cluster := understudytest.Start(nil)
	defer cluster.Close()
	c := cluster.Client()

	lock, err := c.Lock(context.Background(), "report")
	if err != nil {
		log.Fatal(err)
	}
	ctx := lock.Context() // canceled before another process can acquire the lock
	res, err := c.Txn(ctx, understudy.If(lock.Held()).Then(understudy.Put("total", []byte("42"))))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("written:", res.Succeeded)

	_, err = c.TryLock(ctx, "report")
	fmt.Println("taken:", errors.Is(err, understudy.ErrLocked))
	if err := lock.Unlock(); err != nil {
		log.Fatal(err)
	}
	// Output:
	// written: true
	// taken: true
}
