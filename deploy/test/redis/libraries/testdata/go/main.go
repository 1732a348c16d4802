// Command app serves two counters with go-redis and Redsync.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
)

func main() {
	// GUIDE

	serveCounter("/increment", func(ctx context.Context) (int64, error) {
		return client.Incr(ctx, "go:hits").Result()
	})
	serveCounter("/transaction", func(ctx context.Context) (int64, error) {
		tx := client.TxPipeline()
		count := tx.Incr(ctx, "go:window")
		tx.Expire(ctx, "go:window", time.Hour)
		_, err := tx.Exec(ctx)
		return count.Val(), err
	})
	serveCounter("/locked", func(ctx context.Context) (int64, error) {
		return incrementLocked(ctx, client, locks.NewMutex("go:lock", options...))
	})
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), nil))
}

// incrementLocked reads and writes separately, so it loses updates unless the lock is exclusive.
func incrementLocked(ctx context.Context, client *redis.Client, lock *redsync.Mutex) (int64, error) {
	if err := lock.LockContext(ctx); err != nil {
		return 0, err
	}

	count, err := client.Get(ctx, "go:locked").Int64()
	if err != nil && !errors.Is(err, redis.Nil) {
		return 0, err
	}
	if err := client.Set(ctx, "go:locked", count+1, 0).Err(); err != nil {
		return 0, err
	}

	if released, err := lock.UnlockContext(ctx); !released {
		return 0, errors.Join(errors.New("lock was lost"), err)
	}
	return count + 1, nil
}

func serveCounter(path string, increment func(context.Context) (int64, error)) {
	http.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) {
		count, err := increment(r.Context())
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		fmt.Fprint(w, count)
	})
}
