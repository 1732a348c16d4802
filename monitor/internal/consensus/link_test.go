package consensus

import (
	"context"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
)

// host is a monitor's HTTP listener and its link.
type host struct {
	link      *link
	transport *pacedTransport
	server    *http.Server
}

func serve(t *testing.T, n *memnet.Net, name string, self raft.ServerID) *host {
	t.Helper()
	at := n.Host(name)
	ln, err := at.Listen(t.Context(), name+":80")
	require.NoError(t, err)
	h := &host{link: newLink(Options{Address: name + ":80", Dial: at.Dial}, self, func() bool { return false })}
	h.transport = h.link.newTransport(hclog.NewNullLogger())
	h.server = &http.Server{Handler: h.link, ReadHeaderTimeout: time.Second}
	go func() { _ = h.server.Serve(ln) }()
	h.link.setEnabled(true)
	return h
}

func (h *host) close() {
	_ = h.transport.Close()
	_ = h.server.Close()
}

// grant grants every vote request until ctx is done.
func (h *host) grant(ctx context.Context) {
	for {
		select {
		case rpc := <-h.transport.Consumer():
			rpc.Respond(&raft.RequestVoteResponse{Term: rpc.Command.(*raft.RequestVoteRequest).Term, Granted: true}, nil)
		case <-ctx.Done():
			return
		}
	}
}

// requestVote sends a vote request to the server id at address.
func requestVote(from *host, id raft.ServerID, address raft.ServerAddress, term uint64) (raft.RequestVoteResponse, error) {
	var out raft.RequestVoteResponse
	err := from.transport.RequestVote(id, address, &raft.RequestVoteRequest{Term: term}, &out)
	return out, err
}

func TestLink_DeliversOnlyToAddressedVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		defer n.Close()
		a, b, starting := serve(t, n, "a", "m1-a"), serve(t, n, "b", "m2-b"), serve(t, n, "c", "m3")
		defer a.close()
		defer b.close()
		defer starting.close()
		starting.link.setEnabled(false)
		require.Equal(t, raft.ServerAddress("m1-a@a:80"), a.transport.LocalAddr())
		require.Equal(t, "a:80", hostPort(a.transport.LocalAddr()))

		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go b.grant(ctx)
		for term := range uint64(100) { // the connection is reused
			out, err := requestVote(a, "m2-b", raftAddress("m2-b", "b:80"), term+1)
			require.NoError(t, err)
			require.Equal(t, term+1, out.Term)
			require.True(t, out.Granted)
		}

		_, err := requestVote(a, "m2-old", raftAddress("m2-old", "b:80"), 1)
		require.Equal(t, problem.WrongCluster, problem.CodeOf(err), "a monitor that lost its disk is a different voter")
		require.ErrorContains(t, err, "m2-b")
		_, err = requestVote(a, "m3", raftAddress("m3", "c:80"), 1)
		require.Equal(t, problem.NoLeader, problem.CodeOf(err), "it has not opened its registry yet")
		_, err = requestVote(a, "m2-b", "b:80", 1)
		require.ErrorContains(t, err, "ID@host:port")
	})
}

// A disabled voter neither receives nor sends vote requests, even on an open connection.
func TestLink_BlocksTrafficWhileDisabled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		defer n.Close()
		a, b := serve(t, n, "a", "m1-a"), serve(t, n, "b", "m2-b")
		defer a.close()
		defer b.close()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go b.grant(ctx)
		address := raftAddress("m2-b", "b:80")
		_, err := requestVote(a, "m2-b", address, 1)
		require.NoError(t, err)

		b.link.setEnabled(false)
		_, err = requestVote(a, "m2-b", address, 1)
		require.Error(t, err)
		_, err = requestVote(a, "m2-b", address, 1)
		require.Equal(t, problem.NoLeader, problem.CodeOf(err))
		b.link.setEnabled(true)
		a.link.setEnabled(false)
		_, err = requestVote(a, "m2-b", address, 1)
		require.ErrorIs(t, err, errLinkDisabled)
		a.link.setEnabled(true)
		_, err = requestVote(a, "m2-b", address, 1)
		require.NoError(t, err)
	})
}

// A voter has moved. The registry still lists its old address, which another voter now uses.
func TestLink_FollowsMovedVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		defer n.Close()
		a, b, c := serve(t, n, "a", "m1-a"), serve(t, n, "b", "m2-b"), serve(t, n, "c", "m3-c")
		defer a.close()
		defer b.close()
		defer c.close()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go b.grant(ctx)
		_, err := requestVote(a, "m2-b", raftAddress("m2-b", "c:80"), 1)
		require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
		a.link.setMovedAddrs(map[raft.ServerID]string{"m2-b": "b:80"})
		_, err = requestVote(a, "m2-b", raftAddress("m2-b", "c:80"), 1)
		require.NoError(t, err)
	})
}

// A voter on a slow link was down while many maps changed.
func TestTransport_SplitsLargeBacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		defer n.Close()
		a, b := serve(t, n, "a", "m1-a"), serve(t, n, "b", "m2-b")
		defer a.close()
		defer b.close()
		n.SetLink("a", "b", memnet.Link{Rate: 5e6 / 8})
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go func() {
			for {
				select {
				case rpc := <-b.transport.Consumer():
					rpc.Respond(&raft.AppendEntriesResponse{Success: true}, nil)
				case <-ctx.Done():
					return
				}
			}
		}()
		var backlog []*raft.Log
		for i := range 64 {
			backlog = append(backlog, &raft.Log{Index: uint64(i) + 1, Data: make([]byte, 45_000)})
		}
		for sent := 0; sent < len(backlog); { // as Raft does
			args := &raft.AppendEntriesRequest{Term: 1, PrevLogEntry: uint64(sent), Entries: backlog[sent:]}
			require.NoError(t, a.transport.AppendEntries("m2-b", raftAddress("m2-b", "b:80"), args, new(raft.AppendEntriesResponse)))
			require.NotEmpty(t, args.Entries)
			sent += len(args.Entries)
		}
	})
}

func TestLimitBatch_BoundsBytes(t *testing.T) {
	entries := func(sizes ...int) (out []*raft.Log) {
		for _, n := range sizes {
			out = append(out, &raft.Log{Data: make([]byte, n)})
		}
		return out
	}
	require.Empty(t, limitBatch(nil))
	require.Len(t, limitBatch(entries(maxBatchBytes-1, 1)), 2)
	require.Len(t, limitBatch(entries(maxBatchBytes, 1)), 1)
	require.Len(t, limitBatch(entries(maxBatchBytes+1, 1)), 1, "an entry cannot be divided")
}

func TestLink_CloseInterruptsConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		defer n.Close()
		a, b := serve(t, n, "a", "m1-a"), serve(t, n, "b", "m2-b")
		defer b.close()
		c, err := a.link.Dial(raftAddress("m2-b", "b:80"), time.Second)
		require.NoError(t, err)
		waiting := make(chan error, 1)
		go func() {
			_, err := c.Read(make([]byte, 1))
			waiting <- err
		}()
		synctest.Wait()
		a.close()
		require.Error(t, <-waiting)
		_, err = a.link.Dial(raftAddress("m2-b", "b:80"), time.Second)
		require.Error(t, err)
		_, err = a.link.Accept()
		require.ErrorIs(t, err, net.ErrClosed)
	})
}

func TestTransport_TimesOutUnresponsiveVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		defer n.Close()
		a, b := serve(t, n, "a", "m1-a"), serve(t, n, "b", "m2-b")
		defer a.close()
		defer b.close()
		n.CutBoth("a", "b")
		start := time.Now()
		_, err := requestVote(a, "m2-b", raftAddress("m2-b", "b:80"), 1)
		require.Error(t, err)
		require.LessOrEqual(t, time.Since(start), rpcTimeout)
	})
}

// Raft may write to its log while handling a heartbeat, and the log is closed after the transport.
func TestTransport_CloseWaitsForHeartbeatHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		defer n.Close()
		a, b := serve(t, n, "a", "m1-a"), serve(t, n, "b", "m2-b")
		defer a.close()
		started, handled := make(chan struct{}), make(chan struct{})
		b.transport.SetHeartbeatHandler(func(raft.RPC) {
			close(started)
			time.Sleep(time.Second)
			close(handled)
		})
		go func() {
			beat := &raft.AppendEntriesRequest{Addr: []byte("a"), Term: 1}
			_ = a.transport.AppendEntries("m2-b", b.transport.LocalAddr(), beat, new(raft.AppendEntriesResponse))
		}()
		<-started
		b.close()
		select {
		case <-handled:
		default:
			<-handled
			require.Fail(t, "Close returned while a heartbeat was being handled")
		}
	})
}
