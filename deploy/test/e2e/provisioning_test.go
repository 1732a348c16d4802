package e2e

import (
	"net/http"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

// Tools such as the Helm chart repeat these commands at every deployment, through any process.
func TestProvisioning_IsIdempotent(t *testing.T) {
	f := startCluster(t, encrypted)
	node := strings.TrimPrefix(f.URL("app2"), "http://")
	addUser := func(password string, flags ...string) runResult {
		return f.client(append([]string{
			"user", "add", "shop", "--can", "write", "--monitor", node, "--new-password-file", f.tempFile("password", password+"\n"),
		}, flags...)...)
	}
	password, _ := access.NewPassword("shop")

	for _, invalid := range []string{"", "hunter2", "x" + password, password[:len(password)-1], password + "A", password[:9] + "\n" + password[9:]} {
		o := addUser(invalid)
		require.Equal(t, problem.ExitUsage, o.code)
		require.Contains(t, o.stderr, `echo "shop.$(openssl rand`)
	}

	for range 2 {
		o := f.client("map", "create", "orders", "--if-not-exists", "--monitor", node)
		require.Zero(t, o.code, o.stderr)

		o = addUser(password)
		require.Zero(t, o.code, o.stderr)
		require.Empty(t, o.stdout)
	}
	require.Equal(t, problem.ExitRejected, f.client("map", "create", "orders").code)
	require.Equal(t, problem.ExitRejected, addUser(password, "--map", "orders").code)

	other, _ := access.NewPassword("shop")
	o := addUser(other, "--write-login", "-")
	require.Equal(t, problem.ExitRejected, o.code)
	require.Contains(t, o.stderr, "understudy user rotate shop")
	require.Empty(t, o.stdout)

	// The printed login works through a tunnel, where its own addresses are unreachable.
	login, err := secure.ParseLoginFile([]byte(addUser(password, "--write-login", "-").stdout))
	require.NoError(t, err)
	require.Equal(t, password, login.Password)
	login.Monitors, login.Nodes = []string{"127.0.0.1:1"}, nil
	o = f.run(binaries.Client, "put", "k", "v", "--map", "orders", "--login", f.tempFile("login", string(login.Text())), "--monitor", node)
	require.Zero(t, o.code, o.stderr)
}

// A load balancer may send any request to a node. Invalid bodies and unknown names keep the requests harmless.
func TestNode_ForwardsEveryAdminRequest(t *testing.T) {
	f := startCluster(t)
	_, index := f.call(time.Minute, http.MethodGet, f.URL("m1")+"/", "")
	routes := regexp.MustCompile(`(?m)^([A-Z]+) +(/v1/\S+)`).FindAllStringSubmatch(index, -1)
	require.Greater(t, len(routes), 30, index)

	for _, route := range routes {
		method, path := route[1], regexp.MustCompile(`\{.*?\}`).ReplaceAllString(route[2], "unknown")
		if strings.Contains(path, "/watch") || path == "/v1/events" || path == "/v1/waited" || path == "/v1/proxy-report" {
			continue // A stream would not end, and clients send their statistics only to monitors.
		}

		body := "invalid"
		if method == http.MethodGet {
			body = ""
		}
		want, _ := f.call(time.Minute, method, f.URL("m1")+path, body)
		got, response := f.call(time.Minute, method, f.URL("app1")+path, body)
		require.Equal(t, want, got, "%s %s: %s", method, path, response)
		require.NotContains(t, response, "no such path")
	}
}

func TestProfiling_RequiresFlagAndAdministrator(t *testing.T) {
	requireProgram(t, "curl")
	f := startCluster(t, encrypted, withFlags(nil, []string{"--pprof"}))
	get := func(process, profile, password string) string {
		url := strings.Replace(f.URL(process), "http:", "https:", 1) + "/debug/pprof/" + profile
		return f.run("curl", "--silent", "--cacert", f.CAFile(), "--oauth2-bearer", password, "--write-out", "%{http_code}", "--output", os.DevNull, url).stdout
	}
	admin := f.addUser("ops", "admin")

	for _, profile := range []string{"", "heap", "profile?seconds=1", "trace?seconds=0.1"} {
		require.Equal(t, "200", get("app1", profile, admin), profile)
	}
	require.Equal(t, "404", get("app1", "cmdline", admin))
	require.Equal(t, "404", get("m1", "heap", admin))
	require.Equal(t, "403", get("app1", "heap", f.addUser("shop", "write")))
	require.Equal(t, "401", get("app1", "heap", "wrong"))
}
