package cli

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// expiringMap is a map whose primary is deleting expired keys, which delays writes until writable, and linearizable
// reads until readable. Other reads would still show such a key.
type expiringMap struct {
	kv.Service
	writable, readable time.Time
}

// deleteUntil fails after some work, like a real primary, unless that reaches the given time.
func deleteUntil(until time.Time) error {
	time.Sleep(min(300*time.Millisecond, time.Until(until)))
	if time.Now().Before(until) {
		return problem.RetryLater(problem.Expiring, "expired keys are still being deleted")
	}
	return nil
}

func (e expiringMap) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if time.Now().Before(e.writable) {
		return nil, problem.RetryLater(problem.Expiring, "expired keys are still being deleted")
	}
	return e.Service.Txn(ctx, t)
}

func (e expiringMap) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if r.Consistency != kv.Linearizable && time.Now().Before(e.readable) {
		return &kv.RangeResult{Entries: []*kv.Entry{{Key: "expired"}}, Count: 1}, nil
	}
	if err := deleteUntil(e.readable); err != nil {
		return nil, err
	}
	return e.Service.Range(ctx, r)
}

// ServeHTTP serves the reads of -get-state. Like a monitor, it retries the code expiring unless asked to report it.
func (e expiringMap) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	for r.Header.Get(wire.HeaderConsistency) == "" && r.Context().Err() == nil {
		err := deleteUntil(e.readable)
		if err == nil {
			break
		}
		if r.Header.Get(wire.HeaderReportExpiring) != "" {
			httpx.WriteError(w, err)
			return
		}
	}

	state := `{"name":"Ada"}`
	if time.Now().Before(e.readable) {
		state = `{"expired":"1","name":"Ada"}`
	}

	// The remaining keys take much of the timeout to send, so the wait must not have used it up.
	if r.URL.Path == "/v1/state" {
		time.Sleep(3 * time.Second)
	}
	fakeReplicas{7, fixedRevision(7), state}.ServeHTTP(w, r)
}

// The primary needs several times the timeout to delete the expired keys. The commands must wait, and show none of them.
func TestMassExpiry_FailsNoCommand(t *testing.T) {
	for _, line := range []string{"-update -file -", "-get-state primary", "-get-state standby", "-get-state app1"} {
		t.Run(line, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newUnstartedFakeMonitor(t, "m1:8080")
				data := expiringMap{f.data, time.Now().Add(12 * time.Second), time.Now().Add(24 * time.Second)}
				f.handlers["GET /v1/kv"], f.handlers["GET /v1/state"] = data.ServeHTTP, data.ServeHTTP
				f.rpcServer = rpc.NewServer(rpc.Services{
					Local: data, Any: data, CheckServing: func(context.Context, protocol.MapID, bool) error { return nil },
				}, nil, zerolog.Nop())
				defer f.rpcServer.Close()

				stdout, err := f.runInMemory(t, "name=Ada\n", strings.Fields(line)...)
				require.NoError(t, err)
				require.JSONEq(t, `{"name":"Ada"}`, stdout)
			})
		})
	}
}

// runInMemory serves f on an in-memory network, which works in virtual time, and runs one command against it.
func (f *fakeMonitor) runInMemory(t *testing.T, stdin string, commandLine ...string) (stdout string, _ error) {
	t.Helper()
	f.serve(t, f.listenInMemory(t))

	var out strings.Builder
	p := framework.Process{
		Args: append([]string{"--monitor", f.address}, commandLine...), Env: func(string) string { return "" },
		Stdin: strings.NewReader(stdin), Stdout: &out, Stderr: t.Output(),
	}
	args, err := p.Parse(Commands())
	require.NoError(t, err)
	login, err := secure.NewLogin(secure.Credentials{}, f.dial, zerolog.Nop())
	require.NoError(t, err)
	monitors := admin.New(admin.Options{Monitors: args.Globals.Addresses, Timeout: args.Globals.Timeout, Dial: login.Dial, Notify: p.Notify})
	defer monitors.Close()

	err = args.Command.Run(t.Context(), framework.Session{Process: p, GlobalFlags: args.Globals, Login: login, Monitors: monitors})
	return out.String(), err
}
