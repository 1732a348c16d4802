package endpoint

import (
	"context"
	"errors"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
)

func TestHealth_Responses(t *testing.T) {
	errNoPrimary := errors.New("there is no primary now")
	for name, c := range map[string]struct {
		path   string
		peer   access.Peer
		err    error
		status int
		body   string
	}{
		"healthy":            {"/health", access.Peer{}, nil, 200, `{"health":"true","reason":""}`},
		"not healthy":        {"/health", access.Peer{}, errNoPrimary, 503, `{"health":"false","reason":"there is no primary now"}`},
		"without a password": {"/health", access.Peer{Encrypted: true}, errNoPrimary, 503, `{"health":"false","reason":""}`},
		"liveness check":     {"/health?exclude=NOSPACE&serializable=true", access.Peer{}, errNoPrimary, 200, `{"health":"true","reason":""}`},
	} {
		t.Run(name, func(t *testing.T) {
			w := httptest.NewRecorder()
			newHealth(func(ctx context.Context) error {
				require.Equal(t, protocol.RootUser, access.UserFromContext(ctx), "other processes must authorize the read")
				return c.err
			}).
				ServeHTTP(w, httptest.NewRequestWithContext(access.WithPeer(t.Context(), c.peer), "GET", c.path, nil))
			require.Equal(t, c.status, w.Code)
			require.Equal(t, c.body, w.Body.String())
		})
	}
}

// A thousand concurrent probes cause a single read.
func TestHealth_CoalescesProbes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reads, hung := atomic.Int32{}, true
		check := newHealth(func(ctx context.Context) error {
			reads.Add(1)
			if hung {
				<-ctx.Done()
			}
			return ctx.Err()
		})
		start := time.Now()
		var probes sync.WaitGroup
		for range 1000 {
			probes.Go(func() {
				if check.Err() == nil {
					t.Error("probe succeeded although the read hung")
				}
			})
		}
		probes.Wait()
		require.EqualValues(t, 1, reads.Load())
		require.Equal(t, healthTimeout, time.Since(start))
		hung = false
		for range 10 {
			require.NoError(t, check.Err())
		}
		require.EqualValues(t, 2, reads.Load())
		time.Sleep(healthCacheTTL)
		require.NoError(t, check.Err())
		require.EqualValues(t, 3, reads.Load())
	})
}
