package rpc

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/grants"
	"understudy.example/pkg/transport/access"
)

// shutdown starts a graceful shutdown and returns a channel that receives its result.
func (f *fixture) shutdown(timeout time.Duration) chan error {
	shutdownErr := make(chan error, 1)
	go func() { shutdownErr <- f.server.Shutdown(timeoutContext(f.t, timeout)) }()
	synctest.Wait()
	return shutdownErr
}

func TestShutdown_CompletesInFlightCalls(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.connect(1)
		f.service.txn = func(ctx context.Context, _ *kv.Txn) (*kv.TxnResult, error) {
			time.Sleep(time.Second)
			return &kv.TxnResult{}, ctx.Err()
		}
		pending := f.putAsync("k", "v")
		synctest.Wait()
		shutdownErr := f.shutdown(5 * time.Second)
		err := f.CheckServing(t.Context())
		require.ErrorIs(t, err, ErrNotSent)
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
		require.NoError(t, <-pending)
		require.NoError(t, <-shutdownErr)
		require.NoError(t, f.server.Shutdown(t.Context()), "Shutdown is idempotent")
	})
}

// A call that races with the go-away frame is rejected, not lost.
func TestShutdown_RejectsRacingCall(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.connect(1)
		require.NoError(t, f.CheckServing(t.Context()))
		f.net.Cut("b", "a")
		shutdownErr := f.shutdown(5 * time.Second)
		time.AfterFunc(time.Second, func() { f.net.Heal("b", "a") })
		err := f.put(t.Context(), "k", "v")
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorContains(t, err, "this process is stopping")
		require.NoError(t, <-shutdownErr)
	})
}

func TestShutdown_CancelsCallsAtDeadline(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		errC := f.service.blockTxns()
		pending := f.putAsync("k", "v")
		synctest.Wait()
		start := time.Now()
		require.ErrorIs(t, f.server.Shutdown(timeoutContext(t, time.Second)), context.DeadlineExceeded)
		require.Equal(t, time.Second, time.Since(start))
		require.Equal(t, context.Canceled, <-errC)
		require.ErrorIs(t, <-pending, ErrLost)
	})
}

// A dead client does not use up the shutdown timeout.
func TestShutdown_DoesNotWaitForDeadClient(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		require.NoError(t, f.CheckServing(t.Context()))
		f.net.PowerOff("a")
		start := time.Now()
		require.NoError(t, f.server.Shutdown(timeoutContext(t, time.Minute)))
		requireTicks(t, unresponsiveTicks, start)
	})
}

// The HTTP server may stop without notifying hijacked connections.
func TestServer_ClosesConnectionsWithBaseContext(t *testing.T) {
	s := new(fakeService)
	server := NewServer(Services{Local: s, CheckServing: s.CheckServing}, nil, zerolog.Nop())
	ctx, cancel := context.WithCancel(t.Context())
	srv := httptest.NewUnstartedServer(server)
	srv.Config.BaseContext = func(net.Listener) context.Context { return ctx }
	srv.Start()
	defer srv.Close()
	c := NewClient(ClientOptions{Dial: new(net.Dialer).DialContext, Address: srv.Listener.Addr().String()})
	defer c.Close()
	require.NoError(t, c.CheckServing(t.Context()))
	cancel()
	require.NoError(t, server.Shutdown(timeoutContext(t, time.Minute)))
}

// A service must not keep serving after an invariant violation, so a panic crashes the process. The test re-executes
// itself to observe this.
func TestServer_CrashesOnServicePanic(t *testing.T) {
	const child = "UNDERSTUDY_TEST_CRASH"
	if os.Getenv(child) != "" {
		server := NewServer(Services{
			CheckServing: func(context.Context, protocol.MapID, bool) error { panic(errors.New("an invariant is broken")) },
		}, nil, zerolog.Nop())
		srv := httptest.NewServer(server)
		c := NewClient(ClientOptions{Dial: new(net.Dialer).DialContext, Address: srv.Listener.Addr().String()})
		_ = c.CheckServing(t.Context())
		return
	}
	cmd := exec.CommandContext(timeoutContext(t, 30*time.Second), os.Args[0], "-test.run=^TestServer_CrashesOnServicePanic$")
	cmd.Env = append(os.Environ(), child+"=1")
	out, err := cmd.CombinedOutput()
	require.Error(t, err, "%s", out)
	require.Contains(t, string(out), "an invariant is broken")
}

// Every call from a member carries the user name, and permissions are checked at both ends.
func TestServer_EnforcesUserPermissions(t *testing.T) {
	node := access.Peer{Encrypted: true, Role: access.RoleNode, Name: "app1"}
	client := access.Peer{Encrypted: true, Role: access.RoleClient, Name: "root"}
	for _, peer := range []access.Peer{node, client} {
		users := new(access.Users)
		users.Set(protocol.Users{
			Version: 1,
			List:    []protocol.User{{Name: "ann", Grants: grants.AllMaps(protocol.PermWrite)}, {Name: "bob", Grants: grants.AllMaps(protocol.PermRead)}},
		})
		withHandler(t, func(f *fixture) http.Handler {
			f.server = NewServer(Services{Local: f.service, Any: f.service, CheckServing: f.service.CheckServing, Users: users}, f.serverLedger, zerolog.Nop())
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				f.server.ServeHTTP(w, r.WithContext(access.WithPeer(r.Context(), peer)))
			})
		}, func(t *testing.T, f *fixture) {
			f.service.txn = func(ctx context.Context, _ *kv.Txn) (*kv.TxnResult, error) {
				require.Contains(t, []string{"ann", "root"}, access.UserFromContext(ctx))
				return &kv.TxnResult{Ops: []kv.OpResult{{Entries: []*kv.Entry{{Value: pattern(maxPart)}}}}}, nil // a long response
			}
			put := func(user string) problem.Code {
				ctx, err := access.WithForwardedUser(access.WithPeer(t.Context(), node), user)
				require.NoError(t, err)
				_, err = f.Txn(ctx, &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "a"}}})
				if errors.Is(err, ErrNoMemory) {
					return problem.Overloaded
				}
				if problem.CodeOf(err) == "" {
					require.NoError(t, err)
				}
				return problem.CodeOf(err)
			}
			if peer == client {
				require.Empty(t, put(""))
				require.Equal(t, problem.Forbidden, put("ann"), "only members may forward a user")
				return
			}
			require.Equal(t, problem.Forbidden, put(""))
			require.Equal(t, problem.Forbidden, put("bob"))
			require.Equal(t, problem.Forbidden, put("carl"))
			require.Empty(t, put("ann"))
			require.Empty(t, put("root"))

			synctest.Wait() // the server releases the call quota after responding
			others := f.serverLedger.Account(quota.Caller{Kind: quota.User, Name: "ann"}).Charge()
			require.NoError(t, others.TryAdd(quota.Calls, 2*MaxInFlight-1))
			require.Empty(t, put("ann"))
			synctest.Wait()
			require.NoError(t, others.TryAdd(quota.Calls, 1))
			require.Equal(t, problem.Overloaded, put("ann"))
			require.Empty(t, put("root"), "other users still have quota")
			others.Release()

			errC, code := f.service.blockTxns(), make(chan problem.Code)
			go func() { code <- put("ann") }()
			synctest.Wait()
			users.Set(protocol.Users{Version: 2})
			require.ErrorIs(t, <-errC, context.Canceled)
			require.Equal(t, problem.OutcomeUnknown, <-code)
		})
	}
}

// A call can arrive between the removal of a password and the closing of its connection.
func TestCall_WithRemovedPasswordIsRetryable(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			return nil, problem.Errorf(problem.Unauthenticated, "not valid any more")
		}
		_, err := f.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "a"}}})
		require.ErrorIs(t, err, ErrNotSent)
		require.Empty(t, problem.CodeOf(err))
	})
}
