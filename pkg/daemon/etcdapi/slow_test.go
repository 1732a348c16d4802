package etcdapi

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coder/websocket"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// play runs a scene in virtual time.
func play(t *testing.T, f func(*testing.T, *scene)) {
	synctest.Test(t, func(t *testing.T) { f(t, newScene(t)) })
}

func TestAWatcherThatDoesNotReadIsCut(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		w := s.watch()
		w.create(key("a"))
		require.Equal(t, "0@1 created", w.next())
		for range 5 { // more than the connection holds
			_, err := s.data.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "a", Value: strings.Repeat("v", 200<<10)}}})
			require.NoError(t, err)
		}
		time.Sleep(sendTimeout - time.Second)
		require.Equal(t, 1, s.api.watches.Used())
		time.Sleep(2 * time.Second)
		require.Zero(t, s.api.watches.Used())
	})
}

// port serves the JSON form in virtual time, and returns a client whose connections hold little.
func (s *scene) port() *http.Client {
	n := memnet.New(1)
	ln, err := n.Host("m").Listen(s.t.Context(), "m:80")
	require.NoError(s.t, err)
	srv := &http.Server{Handler: s.api.Handler(http.NotFoundHandler()), ReadTimeout: web.BodyPatience}
	var serving sync.WaitGroup
	serving.Go(func() { _ = srv.Serve(ln) })
	to := &http.Transport{DialContext: n.Host("client").Dial}
	s.t.Cleanup(func() {
		to.CloseIdleConnections()
		_ = srv.Close()
		serving.Wait()
		time.Sleep(2 * linger)
		n.Close()
	})
	return &http.Client{Transport: to}
}

func TestAReaderOfJSONThatDoesNotReadIsCut(t *testing.T) {
	const create = `{"create_request": {"key": "YQ=="}}`
	for name, begin := range map[string]func(*testing.T, *http.Client) (end func() error){
		"lines": func(t *testing.T, c *http.Client) func() error {
			r, err := http.NewRequestWithContext(t.Context(), "POST", "http://m:80/v3/watch", strings.NewReader(create))
			require.NoError(t, err)
			res, err := c.Do(r)
			require.NoError(t, err)
			return res.Body.Close
		},
		"socket": func(t *testing.T, c *http.Client) func() error {
			conn, _, err := websocket.Dial(t.Context(), "ws://m:80/v3/watch", &websocket.DialOptions{HTTPClient: c})
			require.NoError(t, err)
			say(t, conn, create)
			hear(t, conn)
			return func() error { _ = conn.CloseNow(); return nil }
		},
	} {
		t.Run(name, func(t *testing.T) {
			play(t, func(t *testing.T, s *scene) {
				end := begin(t, s.port())
				for range 20 {
					_, err := s.data.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "a", Value: strings.Repeat("v", 1<<20)}}})
					require.NoError(t, err)
				}
				time.Sleep(sendTimeout - time.Second)
				require.Equal(t, 1, s.api.watches.Used())
				time.Sleep(sendTimeout)
				require.Zero(t, s.api.watches.Used())
				require.NoError(t, end())
			})
		})
	}
}

func TestAMessageMustArriveInTime(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		body, in := io.Pipe()
		say := func(text string) { _, _ = io.WriteString(in, text) }
		go say(`{"ID":"7"}`)
		r, err := http.NewRequestWithContext(t.Context(), "POST", "http://m:80/v3/lease/keepalive", body)
		require.NoError(t, err)
		res, err := s.port().Do(r)
		require.NoError(t, err)
		defer res.Body.Close()
		lines := bufio.NewScanner(res.Body)
		for range 2 {
			require.True(t, lines.Scan())
			time.Sleep(time.Hour) // between two messages
			go say(`{"ID":"7"}`)
		}
		require.True(t, lines.Scan())
		go say(`{"ID":`)
		began := time.Now()
		for lines.Scan() {
			require.Contains(t, lines.Text(), `"error"`)
		}
		require.InDelta(t, web.BodyPatience, time.Since(began), float64(2*linger))
		require.NoError(t, in.Close())
	})
}

// A WebSocket lasts as long as its client answers pings, even while no call reads it.
func TestAWebSocketOfAClientThatIsGone(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		conn, _, err := websocket.Dial(t.Context(), "ws://m:80/v3/election/observe", &websocket.DialOptions{HTTPClient: s.port()})
		require.NoError(t, err)
		say(t, conn, "{}")
		say(t, conn, "{}") // the call never reads it
		say(t, conn, "{}")
		ctx, leave := context.WithTimeout(t.Context(), time.Hour+pingEvery/2) // not at the moment of a ping
		defer leave()
		_, _, err = conn.Read(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		time.Sleep(2 * pingEvery)
		require.Zero(t, s.api.watches.Used())

		conn, _, err = websocket.Dial(t.Context(), "ws://m:80/v3/watch", &websocket.DialOptions{HTTPClient: s.port()})
		require.NoError(t, err)
		say(t, conn, `{"create_request": {"key": "YQ=="}}`)
		hear(t, conn) // and nothing after that
		time.Sleep(pingEvery)
		require.Equal(t, 1, s.api.watches.Used())
		time.Sleep(2 * pingTimeout)
		require.Zero(t, s.api.watches.Used())
		_ = conn.CloseNow()
	})
}

func TestQuietWatchesReportTheirProgress(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		w := s.watch()
		r := key("a")
		r.ProgressNotify = true
		w.create(r)
		w.create(key("b"))
		require.Equal(t, []string{"0@1 created", "1@1 created"}, []string{w.next(), w.next()})
		began := time.Now()
		for range 3 {
			require.Equal(t, "0@1", w.next())
		}
		require.InDelta(t, 3*notifyEvery, time.Since(began), float64(3*time.Second))
	})
}

// A watch may begin during an outage, and a client whose process stops then goes on at another one.
func TestWatchesBeginDuringAnOutage(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.api.opts.Service = kv.Refusing{Why: problem.Errorf(problem.NoPrimary, "there is no primary now")}
		w := s.watch()
		w.create(key("a"))
		time.Sleep(time.Minute)
		go s.api.Shutdown(t.Context())
		_, err := w.Recv()
		require.EqualError(t, err, rpctypes.ErrGRPCStopped.Error())
	})
}

// A plain watch of etcd's Go client ends for good with the error "no leader".
func TestWatchesOutlastAnOutage(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		plain := s.watch()
		asked, err := s.Watch(metadata.AppendToOutgoingContext(t.Context(), rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader))
		require.NoError(t, err)
		for _, w := range []stream{plain, {t, asked}} {
			w.create(key("a"))
			require.Equal(t, "0@1 created", w.next())
		}
		for _, code := range []problem.Code{problem.NoPrimary, problem.Overloaded} {
			s.data.End(problem.Errorf(code, "the primary does not answer"))
			time.Sleep(time.Minute)
		}
		_, err = asked.Recv()
		require.EqualError(t, err, rpctypes.ErrGRPCNoLeader.Error())
		_, err = s.Status(t.Context(), &pb.StatusRequest{})
		require.NoError(t, err)
		s.data.End(nil)
		s.put("a=1")
		require.Equal(t, "0@2 put a=1", plain.next())
	})
}

// All watches of a large value get it, also if the client cannot have memory for all of them at once.
func TestManyWatchesOfALargeValue(t *testing.T) {
	s := newScene(t)
	other := s.api.opts.Budget.Memory()
	client := access.WithAddress(access.WithPeer(t.Context(), access.Peer{}), "pipe")
	require.True(t, other.TryAcquire(client, quota.DefaultBudget/2-12<<20))
	defer other.Release()
	var all []pb.Watch_WatchClient
	for range 40 {
		watch, err := s.Watch(t.Context())
		require.NoError(t, err)
		require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}}))
		_, err = watch.Recv()
		require.NoError(t, err)
		all = append(all, watch)
	}
	s.put("k=" + strings.Repeat("v", kv.MaxValue))
	outcomes := make(chan error, len(all))
	for _, watch := range all {
		go func() {
			res, err := watch.Recv()
			if err == nil && len(res.Events) != 1 {
				err = errors.New("the message has no event")
			}
			outcomes <- err
		}()
	}
	for range all {
		require.NoError(t, <-outcomes)
	}
}
