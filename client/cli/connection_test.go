package cli

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// closedAddress refuses connections: its port is reserved, so no parallel test can be given it.
const closedAddress = "127.0.0.1:1"

func TestConnection_FailsImmediatelyIfEveryAddressIsUnusable(t *testing.T) {
	t.Parallel()
	page := func(status int, body string) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(status)
			_, _ = io.WriteString(w, body)
		}
	}
	otherProtocol := func(w http.ResponseWriter, _ *http.Request) {
		conn, _, _ := http.NewResponseController(w).Hijack()
		_, _ = io.WriteString(conn, "SSH-2.0\r\n")
		_ = conn.Close()
	}
	needsLogin := func(w http.ResponseWriter, _ *http.Request) {
		httpx.WriteError(w, problem.Errorf(problem.Unauthenticated, "log in"))
	}

	for name, c := range map[string]struct {
		handler http.HandlerFunc
		want    string
	}{
		"page":           {page(http.StatusOK, "<html>"), "is not Understudy"},
		"error page":     {page(http.StatusNotFound, "<html>"), "is not Understudy"},
		"JSON error":     {page(http.StatusNotFound, `{"code":"Missing"}`), "is not Understudy"},
		"other protocol": {otherProtocol, "is not Understudy"},
		"login":          {needsLogin, "log in"},
	} {
		t.Run(name, func(t *testing.T) {
			other := httptest.NewServer(c.handler)
			defer other.Close()

			for _, line := range []string{
				"-update -file -", "-kill-primary", "-get-state standby", "get a --map orders", "watch", "switchover",
				"cluster events -f",
			} {
				got := run(t, "a=1", strings.Fields(line+" --timeout 1h --monitor "+other.URL+"/")...)
				require.NotZero(t, got.code, line)
				require.Contains(t, got.stderr, c.want, line)
				require.NotContains(t, got.stderr, "html", line)
			}

			// One usable address is enough.
			f := newFakeMonitor(t)
			f.on("GET "+wire.PathClusterStatus, wire.Cluster{Leader: "m1"})
			for _, line := range []string{"put a 1", "put a 1 --map orders", "node list"} {
				got := run(t, "", strings.Fields(line+" --monitor "+other.URL+","+f.address)...)
				require.Zero(t, got.code, got.stderr)
			}
		})
	}
}

func TestConnection_NamesCauseWhileRetrying(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		got := runOn(t, emptyNetwork(), "a=1", "-update", "-file", "-", "--monitor", closedAddress, "--timeout", "2s")

		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Regexp(t, `^client: nothing listens at 127.0.0.1:1; retrying for up to 2s\n`+
			`client: nothing listens at 127.0.0.1:1: .*start a cluster .*\n$`, got.stderr)
	})
}

func TestConnection_NamesUnreachablePrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newInMemoryMonitor(t)
		f.rpcServer.Close() // There is no detour through the monitor either.
		primary := wire.PrimaryEvent{Cluster: "c1", Name: "app1", Address: closedAddress, Epoch: 1}
		f.stream("/v1/events", event(t, "1", wire.EventPrimary, primary))

		got := f.run(t, "get", "a", "--timeout", "2s")

		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Regexp(t, `^(client: primary app1 is unreachable: nothing listens at 127.0.0.1:1.*\n){2}$`, got.stderr)
	})
}

func TestConnection_RejectsHTTPSWithoutCredentials(t *testing.T) {
	got := run(t, "", "put", "a", "1", "--monitor", "https://"+newFakeMonitor(t).address)

	require.Equal(t, problem.ExitUsage, got.code)
	require.Contains(t, got.stderr, "requires a login")
}

func TestConnection_ReportsSilenceAfterOneSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start, notice := time.Now(), ""
		silent := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
		monitors := inMemoryClient(t, silent, framework.DefaultTimeout, func(text string) { notice += fmt.Sprint(time.Since(start), ": ", text) })

		_, err := monitors.Cluster(t.Context())

		require.Error(t, err)
		require.Equal(t, "1s: m1:8080 does not respond; retrying for up to 5s", notice)
	})
}

func TestGetState_RejectsJSONOfOtherProgram(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("GET /v1/state", `{"ok":"true"}`)

	got := f.run(t, "-get-state", "primary")

	require.NotZero(t, got.code)
	require.Empty(t, got.stdout)
}

func TestConnection_SuggestsNodeIfMonitorIsDown(t *testing.T) {
	for line, worksAtNode := range map[string]bool{"-update -file -": true, "-get-state standby": true, "switchover": false} {
		synctest.Test(t, func(t *testing.T) {
			got := runOn(t, emptyNetwork(), "a=1\n", strings.Fields(line)...)

			require.Equal(t, problem.ExitUnavailable, got.code, line)
			require.Empty(t, got.stdout, line)
			require.Equal(t, worksAtNode, strings.Contains(got.stderr, "pass a node's address"), got.stderr)
		})
	}
}
