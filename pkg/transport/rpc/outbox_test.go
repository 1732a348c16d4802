package rpc

import (
	"context"
	"fmt"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/frame"
)

// smallSocket buffers exactly one directly written message.
var smallSocket = memnet.Link{Buffer: frame.MaxNonBlocking}

func TestOutbox_WritesDirectlyOnlyIfItCannotBlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		local, remote := net.Pipe()
		o := newOutbox(local)
		go func() { _ = o.run() }()
		defer o.close(false)
		// writesDirectly reports whether the caller writes directly, which blocks because net.Pipe is unbuffered.
		writesDirectly := func(m *message, size int) bool {
			synctest.Wait()
			posted := make(chan bool, 1)
			go func() { posted <- o.postDirect(m, make([]byte, size)) }()
			synctest.Wait()
			blocked := len(posted) == 0
			_, err := io.ReadFull(remote, make([]byte, size))
			require.NoError(t, err)
			require.True(t, <-posted)
			return blocked
		}
		var m, later message
		for _, size := range []int{frame.MaxNonBlocking - 1, frame.MaxNonBlocking, frame.MaxNonBlocking + 1, 1} {
			require.Equal(t, size <= frame.MaxNonBlocking, writesDirectly(&m, size), "%d bytes", size)
			o.markResponded(&m)
		}
		require.True(t, writesDirectly(&m, 1))
		require.False(t, writesDirectly(&later, 1), "the previous call is still pending")
		o.markResponded(&m)
		require.False(t, writesDirectly(&m, 1), "the response was for an earlier call")
	})
}

func TestDirectWrite_HonorsDeadlineIfServerStopsReading(t *testing.T) {
	for _, size := range []int{10, frame.MaxNonBlocking - 100, frame.MaxNonBlocking, 2 * frame.MaxNonBlocking} {
		withFixture(t, func(t *testing.T, f *fixture) {
			f.connect(1)
			require.NoError(t, f.put(t.Context(), "k", "v"))
			f.net.SetLink("a", "b", smallSocket)
			synctest.Wait()
			f.net.Freeze("b")
			defer f.net.Unfreeze("b")
			for range 50 {
				start := time.Now()
				require.ErrorIs(t, f.put(timeoutContext(t, time.Millisecond), "k", pattern(size)), context.DeadlineExceeded)
				require.Equal(t, time.Millisecond, time.Since(start))
			}
		})
	}
}

// The server may respond to a call while later frames, such as the cancellation of an earlier call, are still unread.
func TestDirectWrite_DoesNotBlockBehindUnreadFrames(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.connect(1)
		f.net.SetLink("b", "a", memnet.Link{Delay: 2 * time.Millisecond})
		require.NoError(t, f.put(t.Context(), "k", "v"))
		f.net.SetLink("a", "b", smallSocket)
		responded := f.putAsync("k", "v")
		synctest.Wait()
		f.net.Cut("a", "b")
		defer f.net.Heal("a", "b")
		f.Client.mu.Lock()
		conn := f.slots[0].conn
		f.Client.mu.Unlock()
		for range frame.MaxNonBlocking / frame.HeaderSize {
			conn.out.add(frame.Append(nil, framePong, 0, nil))
		}
		require.NoError(t, <-responded)
		start := time.Now()
		require.ErrorIs(t, f.put(timeoutContext(t, time.Millisecond), "k", pattern(100)), context.DeadlineExceeded)
		require.Equal(t, time.Millisecond, time.Since(start))
	})
}

// A worker that writes its response directly may block on the client. Other calls are still executed and canceled in
// the meantime.
func TestDirectWrite_BlockedWorkerDelaysNoOtherCall(t *testing.T) {
	for _, clientReads := range []bool{true, false} {
		t.Run(fmt.Sprint("client reads: ", clientReads), func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				p := f.dialRaw()
				defer p.conn.Close()
				f.net.SetLink("b", "a", memnet.Link{Buffer: 1})
				cancelled := make(chan error, 1)
				f.service.txn = func(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
					if t.Then[0].Key == "waits" {
						<-ctx.Done()
						cancelled <- ctx.Err()
					}
					return &kv.TxnResult{}, nil
				}
				for i, key := range []string{"first", "second", "waits"} {
					synctest.Wait()
					text := encodedTxn(putTxn(key, "v"))
					p.write(callFrame(uint64(i+1), methodTxn, text, len(text)))
				}
				start := time.Now()
				p.write(appendPart(nil, frameCancel, 3, nil))
				require.Equal(t, context.Canceled, <-cancelled)
				if clientReads {
					require.Equal(t, []uint64{1, 2, 3}, []uint64{readCallNumber(p.in), readCallNumber(p.in), readCallNumber(p.in)})
				} else {
					f.server.Close() // waits for the workers
				}
				require.Zero(t, time.Since(start))
			})
		})
	}
}

func TestDirectWrite_FailureMeansNotSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		local, remote := net.Pipe()
		o := newOutbox(local)
		errC := make(chan error, 1)
		go func() { errC <- o.run() }()
		synctest.Wait()
		require.NoError(t, remote.Close())
		var m message
		o.postDirect(&m, make([]byte, 10))
		require.ErrorIs(t, <-errC, io.ErrClosedPipe)
		require.False(t, o.maybeSent(&m))
	})
}
