package understudy_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strconv"
	"time"

	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

// This example writes and reads a key in an in-memory cluster. To connect to a real cluster, use:
//
//	understudy.Options{LoginFile: "shop.login"}
func Example() {
	cluster := understudytest.Start(nil)
	defer cluster.Close()
	c, err := understudy.Open(cluster.Options())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	ctx := context.Background()
	revision, err := c.Put(ctx, "name", []byte("Ada"), understudy.IfAbsent())
	if err != nil {
		log.Fatal(err)
	}
	entry, err := c.Get(ctx, "name")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s, unchanged: %t\n", entry.Value, entry.Revision == revision)

	_, err = c.Get(ctx, "surname")
	fmt.Println(errors.Is(err, understudy.ErrNotFound), err)
	// Output:
	// Ada, unchanged: true
	// true key "surname" not found
}

// This example increments a counter with compare-and-swap, which is safe with any number of concurrent clients. It
// requires a running cluster.
func ExampleClient_Put() {
	c, err := understudy.Open(understudy.Options{Monitors: []string{"127.0.0.1:8080", "127.0.0.1:8081", "127.0.0.1:8082"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	for {
		condition, n := understudy.IfAbsent(), 0
		switch entry, err := c.Get(ctx, "visits"); {
		case err == nil:
			n, _ = strconv.Atoi(string(entry.Value))
			condition = understudy.IfRevision(entry.Revision)
		case !errors.Is(err, understudy.ErrNotFound):
			log.Fatal(err)
		}
		_, err := c.Put(ctx, "visits", []byte(strconv.Itoa(n+1)), condition)
		if err == nil {
			return
		}
		if !errors.Is(err, understudy.ErrPrecondition) {
			log.Fatal(err)
		}
		// Another client modified the counter, so retry.
	}
}

// This example atomically sets one key and deletes another. It requires a running cluster.
func ExampleClient_Update() {
	c, err := understudy.Open(understudy.Options{LoginFile: "shop.login"})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	name := "Ada"
	revision, err := c.Update(context.Background(), map[string]*string{"name": &name, "nickname": nil})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("the map is at revision", revision)
}

// This example maintains a local cache of the keys under "settings/". It requires a running cluster.
func ExampleClient_Watch() {
	c, err := understudy.Open(understudy.Options{LoginFile: "shop.login"})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	settings := map[string]string{}
	for event, err := range c.Watch(context.Background(), "settings/") {
		if err != nil {
			log.Fatal(err)
		}
		if event.Reset {
			clear(settings)
		}
		for _, change := range event.Changes {
			if change.Deleted {
				delete(settings, change.Key)
				continue
			}
			settings[change.Key] = string(change.Value)
		}
	}
}

// This example retries a write whose outcome is unknown, as happens when an outage outlasts the request timeout. It
// requires a running cluster.
func ExampleRetryKey() {
	c, err := understudy.Open(understudy.Options{LoginFile: "shop.login", RequestTimeout: time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	ctx := context.Background()
	_, err = c.Put(ctx, "name", []byte("Ada"))
	for errors.Is(err, understudy.ErrOutcomeUnknown) {
		_, err = c.Put(ctx, "name", []byte("Ada"), understudy.IdempotencyKey(understudy.RetryKey(err)))
	}
	if err != nil {
		log.Fatal(err)
	}
}

// This example demonstrates read-your-writes consistency. The primary responds immediately, without confirming with the
// standbys that it is still the primary. It requires a running cluster.
func ExampleSession() {
	c, err := understudy.Open(understudy.Options{LoginFile: "shop.login"})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	ctx := context.Background()
	if _, err := c.Put(ctx, "name", []byte("Ada")); err != nil {
		log.Fatal(err)
	}
	entry, err := c.Get(ctx, "name", understudy.Session(c.Revision()))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s\n", entry.Value)
}
