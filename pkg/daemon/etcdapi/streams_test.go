package etcdapi

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// Some clients open a stream for each watch, all on one connection.
func TestManyStreamsOfOneConnection(t *testing.T) {
	s := newScene(t)
	const streams = 2_600
	for range streams {
		s.watch().create(key("a"))
	}
	require.Eventually(t, func() bool { return s.api.watches.Load() == streams }, 20*time.Second, time.Millisecond)
	s.put("b=1")
}

// At a limit a client gets an error. It does not wait for other calls to end.
func TestLimitsOfCalls(t *testing.T) {
	require.Greater(t, maxStreams, maxCalls, "a client that may begin no call waits without an error")
	s := newScene(t)
	s.api.calls.Add(maxCalls - 1)
	s.put("a=1")
	s.api.calls.Add(1)
	_, err := s.Put(t.Context(), &pb.PutRequest{Key: []byte("a")})
	require.EqualError(t, err, rpctypes.ErrGRPCRequestTooManyRequests.Error())
	s.api.calls.Add(-maxCalls)

	s.api.watches.Add(maxWatches - 1)
	w := s.watch()
	w.create(key("a"))
	require.Equal(t, "0@2 created", w.next())
	w.create(key("a"))
	res, err := w.Recv()
	require.NoError(t, err)
	require.True(t, res.Canceled)
	require.Equal(t, rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests), res.CancelReason)
	s.api.watches.Add(1 - maxWatches)
	w.create(key("a"))
	require.Equal(t, "1@2 created", w.next(), "a refused watch takes no id")
}
