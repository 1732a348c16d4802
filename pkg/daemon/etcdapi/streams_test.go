package etcdapi

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"understudy.example/pkg/sys/quota"
)

// Some clients open a stream for each watch, all on one connection.
func TestManyStreamsOfOneConnection(t *testing.T) {
	s := newScene(t)
	const streams = 2_600
	for range streams {
		s.watch().create(key("a"))
	}
	require.Eventually(t, func() bool { return s.api.watches.Used() == streams }, 20*time.Second, time.Millisecond)
	s.put("b=1")
}

// At a limit a client gets an error. It does not wait for other calls to end.
func TestLimitsOfCalls(t *testing.T) {
	require.Greater(t, maxStreams, maxCalls, "a client that may begin no call waits without an error")
	s := newScene(t)
	release := occupy(t, &s.api.calls, "", maxCalls-1)
	s.put("a=1")
	require.NoError(t, s.api.calls.Acquire(""))
	_, err := s.Put(t.Context(), &pb.PutRequest{Key: []byte("a")})
	require.EqualError(t, err, rpctypes.ErrGRPCRequestTooManyRequests.Error())
	s.api.calls.Release("")
	release()

	release = occupy(t, &s.api.watches, "", maxWatches-1)
	w := s.watch()
	w.create(key("a"))
	require.Equal(t, "0@2 created", w.next())
	w.create(key("a"))
	res, err := w.Recv()
	require.NoError(t, err)
	require.True(t, res.Canceled)
	require.Equal(t, rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests), res.CancelReason)
	release()
	w.create(key("a"))
	require.Equal(t, "1@2 created", w.next(), "a refused watch takes no id")
}

// occupy acquires n of a limit for a client, until release is called.
func occupy(t *testing.T, l *quota.Limit, client string, n int) (release func()) {
	t.Helper()
	for range n {
		require.NoError(t, l.Acquire(client))
	}
	return func() {
		for range n {
			l.Release(client)
		}
	}
}
