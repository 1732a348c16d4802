package e2e

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

const (
	// attackVariable sets the duration of the attack, such as 5m. If unset, each attack runs once.
	attackVariable = "UNDERSTUDY_ATTACK"
	// anonymousMemory bounds the memory, in bytes, that unauthenticated clients may add to a process. Legitimate writes
	// add up to writtenMemory per second.
	anonymousMemory = 100 << 20
	writtenMemory   = 512 << 10
	// anonymousLines bounds the log lines per minute that they may cause. It allows for ten distinct messages, each
	// with its count of suppressed lines.
	anonymousLines = 10 * (logs.Burst + 1)
)

// TestAnonymousAttack_HasNoEffect runs an encrypted cluster on three hosts. A fourth host without the secret attacks
// all of them while legitimate clients read and write.
func TestAnonymousAttack_HasNoEffect(t *testing.T) {
	testsize.FullOnly(t)
	var length time.Duration
	if text := os.Getenv(attackVariable); text != "" {
		var err error
		length, err = time.ParseDuration(text)
		require.NoError(t, err, attackVariable)
	}
	f := startSerialCluster(t, encrypted, withNamespaces)
	password := f.addUser("shop", "write")
	library := f.startCountersAs(understudy.Options{User: "shop", Password: password, CAFile: f.CAFile()})
	curls := f.startProbeClients("shop:"+password, f.CAFile())
	f.startLoad()
	f.expectAttack()
	before, memory, lines := f.mapStatus(), map[string]int64{}, map[string]int{}
	for _, p := range f.Processes() {
		memory[p.Name], lines[p.Name] = peakRSS(t, p.PID), len(f.readLog(p.Name))
	}

	seen := f.runAnonymousAttack(length)
	for _, attackName := range slices.Sorted(maps.Keys(seen.Outcomes)) {
		t.Logf("%s: %d times", attackName, seen.Outcomes[attackName])
	}
	require.Empty(t, seen.Breaches)
	for _, p := range f.Processes() {
		added := peakRSS(t, p.PID) - memory[p.Name]
		t.Logf("%s: %d MiB more memory", p.Name, added>>20)
		require.Less(t, added, anonymousMemory+int64(writtenMemory*length.Seconds()), p.Name)
	}
	after := f.awaitServing()
	require.Equal(t, before.Epoch, after.Epoch, "spurious failover")
	if f.paused() {
		t.Log("the host paused, which breaks connections: logs and the in-sync set are not checked")
	} else {
		for _, p := range f.Processes() {
			logged := f.readLog(p.Name)[lines[p.Name]:]
			require.LessOrEqual(t, len(logged), anonymousLines*int(1+length/time.Minute), "%s: %v", p.Name, logged)
		}
		require.Empty(t, f.findLogs("m1", 0, "heartbeat expired, retrying"))
		// Other tests share the disk and CPUs, so the standby may lag briefly.
		for _, removal := range f.findLogs(before.Primary, 0, "standby removed from the in-sync set") {
			require.Equal(t, string(protocol.CauseOverdue), removal["reason"], "a node left the in-sync set")
		}
	}
	f.awaitInSync("app1", "app2")
	library.stop()
	curls()
	require.False(t, f.hasKey("app1", "intruder"))
	f.requireNoFailedRequests()
}

// runAnonymousAttack attacks all processes from a new host.
func (f *fixture) runAnonymousAttack(length time.Duration) (seen attackReport) {
	f.t.Helper()
	host, err := f.net.Add("intruder")
	require.NoError(f.t, err)
	var targets []string
	for _, p := range f.Processes() {
		targets = append(targets, strings.TrimPrefix(p.URL, "http://"))
	}
	self, err := os.Executable()
	require.NoError(f.t, err)
	cmd := exec.CommandContext(f.t.Context(), "nice", "-n", "19", self) // a real attacker would have its own CPUs
	cmd.Env = append(os.Environ(), anonymousVariable+"="+strings.Join(targets, ","))
	cmd.Stderr = os.Stderr
	in, err := cmd.StdinPipe()
	require.NoError(f.t, err)
	out, err := cmd.StdoutPipe()
	require.NoError(f.t, err)
	require.NoError(f.t, host.Start(cmd))
	started := time.Now()
	time.AfterFunc(length, func() { _ = in.Close() })
	text, err := io.ReadAll(out)
	require.NoError(f.t, err)
	require.NoError(f.t, cmd.Wait())
	f.t.Logf("the attack lasted %s", time.Since(started).Round(time.Millisecond))
	require.NoError(f.t, json.Unmarshal(text, &seen))
	return seen
}

// startProbeClients starts a password-authenticated client for each process, with a new connection per request. The
// returned function stops them and fails the test if any request failed.
func (f *fixture) startProbeClients(login, caFile string) (stop func()) {
	f.t.Helper()
	ca, err := os.ReadFile(caFile)
	require.NoError(f.t, err)
	roots := x509.NewCertPool()
	require.True(f.t, roots.AppendCertsFromPEM(ca))
	ctx, cancel := context.WithCancel(f.t.Context())
	f.t.Cleanup(cancel)
	var all []*probeClient
	var wg sync.WaitGroup
	for _, p := range f.Processes() {
		c := &probeClient{transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true}}
		c.url = fmt.Sprintf("%s/v1/kv/normal-%p", strings.Replace(p.URL, "http://", "https://"+login+"@", 1), c)
		all = append(all, c)
		wg.Go(func() { c.run(ctx) })
	}
	return func() {
		cancel()
		wg.Wait()
		for _, c := range all {
			f.t.Logf("a client wrote and read %d times, the longest answer after %s", c.pairs, c.maxLatency)
			require.Empty(f.t, c.failures)
			require.Positive(f.t, c.pairs)
		}
	}
}
