package role

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/program"
	"understudy.example/pkg/transport/wire"
)

// fakeNode serves role checks. It stores a role and the value of the epoch header, such as "primary 2".
type fakeNode struct{ atomic.Pointer[string] }

func (f *fakeNode) RoundTrip(r *http.Request) (*http.Response, error) {
	role, epoch, _ := strings.Cut(*f.Load(), " ")
	w := httptest.NewRecorder()
	if r.URL.Path == "/"+role {
		w.Header().Set(wire.HeaderEpoch, epoch)
	} else {
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	return w.Result(), nil
}

// fakeRun is a command that exits on its own.
type fakeRun chan int

func (fakeRun) Terminate()         {}
func (fakeRun) KillAt(time.Time)   {}
func (f fakeRun) Done() <-chan int { return f }

// recordRuns makes a node serve each response for one second, and returns the role, epoch and event of every run. Each
// run lasts for runTime, and the first exits with firstCode.
func recordRuns(t *testing.T, runTime time.Duration, firstCode int, responses ...string) (runs []string) {
	synctest.Test(t, func(t *testing.T) {
		var node fakeNode
		node.Store(&responses[0])
		code := firstCode
		o := Options{
			Node: "app1", Address: "app1:1", Map: "default", Timeout: DefaultTimeout,
			HTTP: &http.Client{Transport: &node}, Notify: func(string) {},
			Start: func(_ time.Time, env ...string) (program.Run, error) {
				runs = append(runs, strings.ReplaceAll(strings.Join(env[:3], " "), "UNDERSTUDY_", ""))
				run, result := make(fakeRun, 1), code
				code = 0
				time.AfterFunc(runTime, func() { run <- result })
				return run, nil
			},
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() {
			for i := range responses {
				node.Store(&responses[i])
				time.Sleep(time.Second)
			}
		})
		require.NoError(t, Run(ctx, o))
	})
	return runs
}

// Commands may do less work on an epoch change than on a role change.
func TestRun_ReportsEpochChangeOnlyAfterSuccessInSameRole(t *testing.T) {
	require.Equal(t, []string{"ROLE=standby EPOCH=1 EVENT=start", "ROLE=primary EPOCH=3 EVENT=role-change"},
		recordRuns(t, 4*time.Second, 0, "standby 1", "primary 2", "primary 3"))
	require.Equal(t, []string{"ROLE=primary EPOCH=1 EVENT=start", "ROLE=primary EPOCH=2 EVENT=role-change"},
		recordRuns(t, 4*time.Second, 1, "primary 1", "primary 2"))
	require.Equal(t, []string{"ROLE=primary EPOCH=1 EVENT=start", "ROLE=primary EPOCH=3 EVENT=epoch-change"},
		recordRuns(t, 4*time.Second, 0, "primary 1", "standby 2", "primary 3"))
}

// A node omits the epoch while it rejects the client's password.
func TestRun_IgnoresMissingEpoch(t *testing.T) {
	require.Equal(t, []string{"ROLE=primary EPOCH=2 EVENT=start"}, recordRuns(t, 0, 0, "primary 2", "primary", "primary 2"))
	require.Equal(t, []string{"ROLE=primary EPOCH=2 EVENT=start", "ROLE=standby EPOCH=0 EVENT=role-change"},
		recordRuns(t, 0, 0, "primary 2", "standby"))
}
