package cli

import (
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// fakeReplicas is a monitor for a single map with a primary and one other replica.
type fakeReplicas struct {
	primary kv.Revision        // 0 means no primary
	replica func() kv.Revision // returns 0 if the replica is unreachable
	state   string             // the replica's contents; defaults to its revision
}

func (r fakeReplicas) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	at := r.primary
	if from := req.URL.Query().Get("from"); from != "" && from != "primary" {
		at = r.replica()
	} else if at == 0 {
		<-req.Context().Done()
		return
	}
	minRevision, _ := kv.ParseRevision(req.Header.Get(wire.HeaderRevision))
	switch {
	case at == 0:
		httpx.WriteError(w, problem.RetryLater(problem.NoPrimary, "no standby is reachable"))
	case at < minRevision && req.Header.Get(wire.HeaderConsistency) == wire.Session:
		httpx.WriteError(w, problem.RetryLater(problem.NoPrimary, "app1 has not reached revision %s", minRevision))
	case r.state != "":
		w.Header().Set(wire.HeaderRevision, at.String())
		_, _ = io.WriteString(w, r.state)
	default:
		w.Header().Set(wire.HeaderRevision, at.String())
		_, _ = io.WriteString(w, `{"at":"`+at.String()+`"}`)
	}
}

// inMemoryClient serves h on an in-memory network, which works in virtual time, and returns a client for it. The client
// first tries the addresses in unresponsive, which never respond.
func inMemoryClient(t *testing.T, h http.Handler, timeout time.Duration, notify func(string), unresponsive ...string) *admin.Client {
	t.Helper()
	const address = "m1:8080"
	network := memnet.New(1)
	ln, err := network.Host("m1").Listen(t.Context(), address)
	require.NoError(t, err)
	srv := &http.Server{Handler: h, ReadHeaderTimeout: time.Second}
	var serving sync.WaitGroup
	serving.Go(func() { _ = srv.Serve(ln) })
	dial := func(ctx context.Context, kind, to string) (net.Conn, error) {
		if to != address {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		return network.Host("client").Dial(ctx, kind, to)
	}
	c := admin.New(admin.Options{Monitors: append(unresponsive, address), Timeout: timeout, Dial: dial, Notify: notify})
	t.Cleanup(func() {
		c.Close()
		_ = srv.Close()
		serving.Wait()
		time.Sleep(time.Second) // net/http lingers after a response that closes its connection
	})
	return c
}

func fixedRevision(at kv.Revision) func() kv.Revision { return func() kv.Revision { return at } }

// setReplicas serves the map under path from a primary and another replica at the given revisions.
func (f *fakeMonitor) setReplicas(path string, primary, other kv.Revision, state string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	monitor := fakeReplicas{primary, fixedRevision(other), state}
	f.handlers["GET "+path+"/kv"], f.handlers["GET "+path+"/state"] = monitor.ServeHTTP, monitor.ServeHTTP
}

func TestGetState_PrintsStandbyState(t *testing.T) {
	for _, flag := range []string{"-get-state", "-get_state", "--get-state"} {
		f := newFakeMonitor(t)
		f.setReplicas("/v1", 7, 7, `{"b":"2","a":{"base64":"/w=="}}`)
		got := f.run(t, flag, "standby")
		require.Equal(t, result{problem.ExitOK, "{\n  \"a\": {\n    \"base64\": \"/w==\"\n  },\n  \"b\": \"2\"\n}\n", ""}, got)
		require.Equal(t, []string{"GET /v1/kv?limit=1", "GET /v1/state?from=standby"}, f.requests())
	}
}

func TestGetState_NeverPrintsStaleDataSilently(t *testing.T) {
	const timeout, never = 5 * time.Second, time.Hour
	for name, c := range map[string]struct {
		from                   string
		primary, replica       kv.Revision
		catchUpAfter           time.Duration
		wantRevision, wantText string // wantRevision is "" if the subcommand must fail
	}{
		"a standby catches up":   {"standby", 7, 6, 3 * time.Second, "7", "no standby is in sync yet; retrying"},
		"a standby returns":      {"standby", 7, 0, 3 * time.Second, "7", "no standby is in sync yet; retrying"},
		"a standby is ahead":     {"standby", 7, 8, never, "8", ""},
		"a standby stays behind": {"standby", 7, 6, never, "", "every acknowledged write: app1 has not reached revision 7"},
		"no standby":             {"standby", 7, 0, never, "", "every acknowledged write: no standby is reachable"},
		"a standby, no primary":  {"standby", 0, 6, never, "", "only the primary knows"},
		"the primary":            {"primary", 7, 6, never, "7", ""},
		"no primary":             {"primary", 0, 6, never, "", "there is probably no primary"},
		"a node in sync":         {"app1", 7, 7, never, "7", ""},
		"a node behind":          {"app1", 7, 6, never, "6", "app1 is behind: it is at revision 6, and the primary at 7"},
		"a node, no primary":     {"app1", 0, 6, never, "6", "app1 may be behind"},
	} {
		for _, mapName := range []string{"", "orders"} {
			t.Run(name+"/"+mapName, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					start := time.Now()
					monitor := fakeReplicas{primary: c.primary, replica: func() kv.Revision {
						if time.Since(start) >= c.catchUpAfter {
							return c.primary
						}
						return c.replica
					}}
					var stdout, stderr strings.Builder
					s := framework.Session{
						Stdout: &stdout, Stderr: &stderr,
						Timeout: timeout, Changed: map[string]bool{"timeout": true},
						Monitors: inMemoryClient(t, monitor, timeout, func(text string) { stderr.WriteString(text) }),
					}
					cmd := &getStateCommand{replica: c.from, mapName: mapName}
					err := cmd.Run(t.Context(), s)
					require.LessOrEqual(t, time.Since(start), timeout)
					if c.wantRevision == "" {
						require.ErrorContains(t, err, c.wantText)
						require.Equal(t, problem.ExitUnavailable, parseCommand(t, "-get-state standby").ExitCode(err))
						require.Empty(t, stdout.String())
						return
					}
					require.NoError(t, err)
					require.JSONEq(t, `{"at":"`+c.wantRevision+`"}`, stdout.String())
					require.Contains(t, stderr.String(), c.wantText)
					require.Equal(t, c.wantText == "", stderr.Len() == 0, stderr.String())
					require.NotContains(t, stderr.String(), "deadline")
				})
			})
		}
	}
}

func TestStandbyWait_LastsWhileStandbyIsExpected(t *testing.T) {
	const never = time.Hour
	getState := func(ctx context.Context, cmd framework.Command, s framework.Session) error { return cmd.Run(ctx, s) }
	awaitStandbys := func(ctx context.Context, cmd framework.Command, s framework.Session) error {
		_, err := cmd.(*killPrimaryCommand).awaitStandbys(ctx, s)
		return err
	}

	for name, c := range map[string]struct {
		run                  func(context.Context, framework.Command, framework.Session) error
		line, members        string
		returns, monitorDies time.Duration
		want                 time.Duration // the command succeeds if this equals returns
	}{
		"state, slow restart": {getState, "-get-state standby", "a b", 29 * time.Second, never, 29 * time.Second},
		"state, no restart":   {getState, "-get-state standby", "a b", never, never, 30 * time.Second},
		"state, one node":     {getState, "-get-state standby", "a", never, never, 5 * time.Second},
		"state, explicit":     {getState, "-get-state standby --timeout 2s", "a b", never, never, 2 * time.Second},
		"state, no monitor":   {getState, "-get-state standby", "a b", never, time.Second, 10 * time.Second},
		"kill, slow restart":  {awaitStandbys, "-kill-primary", "a b", 29 * time.Second, never, 29 * time.Second},
		"kill, no restart":    {awaitStandbys, "-kill-primary", "a b", never, never, 30 * time.Second},
		"kill, explicit":      {awaitStandbys, "-kill-primary --timeout 2s", "a b", never, never, 2 * time.Second},
		"kill, no monitor":    {awaitStandbys, "-kill-primary", "a b", never, time.Second, 6 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				monitor := func(w http.ResponseWriter, req *http.Request) {
					m := wire.MapStatus{Name: "default", Primary: "a", Members: strings.Fields(c.members)}
					replicas := fakeReplicas{primary: 7, replica: fixedRevision(0)}
					if time.Since(start) >= c.returns {
						m.InSync = m.Members
						m.Failover = wire.FailoverStatus{Possible: true, Candidate: "b"}
						replicas.replica = fixedRevision(7)
					}

					switch {
					case time.Since(start) >= c.monitorDies:
						<-req.Context().Done()
					case req.URL.Path == wire.PathClusterStatus:
						_ = json.NewEncoder(w).Encode(clusterOf(m))
					default:
						replicas.ServeHTTP(w, req)
					}
				}
				p := framework.Process{Args: strings.Fields(c.line), Env: noEnv, Stdout: io.Discard, Stderr: io.Discard}
				args, err := p.Parse(Commands())
				require.NoError(t, err)
				monitors := inMemoryClient(t, http.HandlerFunc(monitor), args.Globals.Timeout, p.Notify)

				err = c.run(t.Context(), args.Command, framework.Session{Process: p, GlobalFlags: args.Globals, Monitors: monitors})

				require.Equal(t, c.want == c.returns, err == nil, "%v", err)
				require.InDelta(t, c.want.Seconds(), time.Since(start).Seconds(), 0.3)
			})
		})
	}
}

// The quick start reads the standby while the killed node restarts, which must not look like a fault.
func TestGetState_AnnouncesWaitForStandby(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		monitor := func(w http.ResponseWriter, req *http.Request) {
			if req.URL.Query().Get("from") == "standby" {
				time.Sleep(3 * time.Second)
			}
			fakeReplicas{primary: 7, replica: fixedRevision(7)}.ServeHTTP(w, req)
		}
		p := framework.Process{Args: []string{"-get-state", "standby"}, Env: noEnv, Stdout: io.Discard}
		args, err := p.Parse(Commands())
		require.NoError(t, err)

		var notices []string
		monitors := inMemoryClient(t, http.HandlerFunc(monitor), args.Globals.Timeout, func(s string) { notices = append(notices, s) })
		require.NoError(t, args.Command.Run(t.Context(), framework.Session{Process: p, GlobalFlags: args.Globals, Monitors: monitors}))
		require.Equal(t, []string{"no standby is in sync yet; retrying for up to 30s"}, notices)
	})
}

func TestGetState_AnnouncesShortWaitWithoutQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := framework.Process{Args: []string{"-get-state", "standby"}, Env: noEnv, Stdout: io.Discard}
		args, err := p.Parse(Commands())
		require.NoError(t, err)

		var notices []string
		monitor := func(w http.ResponseWriter, _ *http.Request) {
			httpx.WriteError(w, problem.Errorf(problem.NoLeader, "no leader"))
		}
		monitors := inMemoryClient(t, http.HandlerFunc(monitor), args.Globals.Timeout, func(s string) { notices = append(notices, s) })
		start := time.Now()
		require.Error(t, args.Command.Run(t.Context(), framework.Session{Process: p, GlobalFlags: args.Globals, Monitors: monitors}))

		require.Len(t, notices, 1)
		require.Contains(t, notices[0], "retrying for up to "+time.Since(start).Round(time.Second).String())
	})
}
