package server_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
)

// laggingWatches delivers each event of a watch a second late.
type laggingWatches struct{ kv.Service }

func (s laggingWatches) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	events, err := s.Service.Watch(ctx, w)
	return laggingWatcher{events}, err
}

type laggingWatcher struct{ kv.Watcher }

func (w laggingWatcher) Next(ctx context.Context, progressInterval time.Duration) (kv.Event, error) {
	event, err := w.Watcher.Next(ctx, progressInterval)
	if err == nil {
		time.Sleep(time.Second)
	}
	return event, err
}

func TestUnsubscribe_FollowsCountedMessages(t *testing.T) {
	for _, events := range []string{"''", "Ex"} {
		for command, last := range map[string]string{
			"UNSUBSCRIBE": `["unsubscribe" "news" 0]`, "UNSUBSCRIBE news": `["unsubscribe" "news" 0]`, "QUIT": "OK",
		} {
			redistest.Run(t, func(f *redistest.Fixture) {
				publisher := f.Connect()
				publisher.Do("CONFIG SET notify-keyspace-events " + events)
				f.Configure(func(o *redistest.Options) { o.Engine.Service = laggingWatches{o.Engine.Service} })
				subscriber := f.Connect()
				subscriber.Do("SUBSCRIBE news")

				require.Equal(f.T, "1", publisher.Do("PUBLISH news 1"))
				require.Equal(f.T, "1", publisher.Do("PUBLISH news 2"))
				require.Equal(f.T, `["message" "news" "1"]`, subscriber.Do(command))
				require.Equal(f.T, `["message" "news" "2"]`, subscriber.Read())
				require.Equal(f.T, last, subscriber.Read())
			})
		}
	}
}

func TestUnsubscribe_TakesOneReadWithoutMessages(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		subscriber := f.Connect()
		subscriber.Do("SUBSCRIBE a", "SUBSCRIBE b", "SUBSCRIBE c")
		f.Connect().Do("SET other 1", "DEL other")

		start, reads := time.Now(), f.Reads.Load()
		subscriber.Do("UNSUBSCRIBE a", "UNSUBSCRIBE b")
		require.Zero(f.T, time.Since(start))
		require.Equal(f.T, reads+1, f.Reads.Load())
	})
}
