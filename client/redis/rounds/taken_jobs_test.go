package rounds_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
)

// crowd adds keys until the map rejects even the smallest.
func crowd(f *redistest.Fixture) {
	c := f.Connect()
	for _, size := range []int{4000, 0} {
		for i := 0; c.Call("SET", fmt.Sprint("session:", size, ":", i), redistest.Blob(size)) == "OK"; {
			i++
		}
	}
}

func TestTakenJob_MayUseReserve(t *testing.T) {
	for _, take := range []string{"ZPOPMIN schedule", "ZREM schedule @", "EVAL return(redis.call('zpopmin','schedule')) 0", "LREM active 1 @"} {
		t.Run(take, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				scheduler, producer, job := f.Connect(), f.Connect(), redistest.Blob(300)
				scheduler.CallWith(job, "ZADD schedule 1 @")
				scheduler.CallWith(job, "RPUSH active @")
				f.LimitToCurrentSize()

				require.NotRegexp(f.T, "^-", scheduler.CallWith(job, take))
				crowd(f)
				require.Regexp(f.T, "^-OOM", producer.CallWith(job, "LPUSH queue @"))
				require.Regexp(f.T, "^-OOM", scheduler.CallWith(job, "SET session @"), "a string is no job")
				require.Regexp(f.T, "^-OOM", scheduler.CallWith(redistest.Blob(3000), "LPUSH queue @"), "nor is a much larger element")
				require.Equal(f.T, "1; 1", scheduler.Do("SADD queues default", "LPUSH queue "+redistest.Blob(900)))
				require.Regexp(f.T, "^-OOM", scheduler.CallWith(redistest.Blob(1500), "LPUSH queue @"), "the allowance is used up")
			})
		})
	}
}

// Resque's scheduler pops a job, removes its timestamp from the schedule, and only then pushes the job.
func TestTakenJob_KeepsAllowanceAfterSmallerRemoval(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		scheduler, job := f.Connect(), redistest.Blob(2000)
		scheduler.CallWith(job, "RPUSH delayed:1 @")
		scheduler.Do("ZADD schedule 1 1")
		f.LimitToCurrentSize()

		scheduler.Do("LPOP delayed:1")
		require.Equal(f.T, "OK; QUEUED; QUEUED; [0 1]", scheduler.Do("MULTI", "DEL delayed:1", "ZREM schedule 1", "EXEC"))
		crowd(f)
		require.Equal(f.T, "1", scheduler.CallWith(job, "RPUSH queue @"))
	})
}

func TestTakenJob_IsNotRateLimitersEntry(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("ZADD window 1 a", "ZADD window 9 z")
		f.LimitToCurrentSize()
		crowd(f)

		require.Equal(f.T, "OK; QUEUED; QUEUED; [1 1]", c.Do("MULTI", "ZREMRANGEBYSCORE window 0 1", "ZADD window 2 b", "EXEC"))
		require.Regexp(f.T, "^-OOM", c.Do("LPUSH queue job"))

		require.Equal(f.T, "1", c.Do("ZREMRANGEBYSCORE window 2 2"))
		require.Regexp(f.T, "^-OOM", c.Do("LPUSH queue "+redistest.Blob(500)), "it has freed less")
	})
}

func TestTakenJob_WaitsForMemory(t *testing.T) {
	for name, size := range map[string]int{"small": 2 * redistest.Reserve, "large": 2 * redistest.MiB} {
		for _, store := range []string{"HSET unacked tag @", "HSET shop:unacked tag @", "LPUSH queue @"} {
			t.Run(name+" "+store, func(t *testing.T) {
				redistest.Run(t, func(f *redistest.Fixture) {
					worker, job := f.Connect(), redistest.Blob(size)
					worker.CallWith(job, "RPUSH jobs @")
					worker.Do("SET other 1", "LPOP jobs")
					f.LimitToCurrentSize()
					if strings.HasPrefix(store, "HSET") { // Celery uses another connection.
						worker = f.Connect()
					}

					reply := make(chan string, 1)
					go func() { reply <- worker.CallWith(job, store) }()
					time.Sleep(time.Second)
					require.Empty(f.T, reply)
					require.Equal(f.T, "0", f.Connect().Do("PUBLISH others continue"))

					f.Map.LimitBytes(0)
					require.Equal(f.T, "1", <-reply)
				})
			})
		}
	}
}

func TestFullMap_CountsOtherProxysSubscribers(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Do("SET first 1")
		f.LimitToCurrentSize()
		crowd(f)

		f.AddProxy(0).Connect().Do("SUBSCRIBE news")
		require.Equal(f.T, `["news" 1]; 1`, f.Connect().Do("PUBSUB NUMSUB news", "PUBLISH news 1"))
	})
}
