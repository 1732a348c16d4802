package e2e

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/attack"
	"understudy.example/pkg/sys/quota"
)

// TestFaultyClients_AreContained runs the attacks that need real processes. In the integration tests, work takes no
// time, no memory is resident, and the watches of one stream cannot wait for each other. It also attacks the monitor,
// which forwards all users' calls over shared connections.
//
// The timeouts are long so that the test passes on a host that stalls. Only TestSmallMachines_StayWithinMemoryLimit can
// detect a late heartbeat.
func TestFaultyClients_AreContained(t *testing.T) {
	const memory = 128 << 20
	flags := []string{"-memory", "128MiB"}
	f := startSerialCluster(t, encrypted, withFlags(flags, flags))
	for _, setting := range []string{"replace-after=0s", "heartbeat-expiry=5m", "request-timeout=5m"} {
		f.admin("config", "set", setting)
	}
	s := f.attackSetup(memory)
	view := f.awaitServing() // The monitor is in its grace period for one expiry, so roles are stable.
	primary, epoch := view.Primary, view.Epoch
	before := map[string]int64{}
	for _, p := range f.Processes() {
		before[p.Name] = peakRSS(t, p.PID)
	}
	run := func(target, other string, cells ...string) {
		s.Target, s.Other, s.Forward = f.address(target), f.address(other), target != primary
		for _, cell := range attack.Find(cells...) {
			require.NoError(t, cell.Run(t.Context(), s), "%s at %s", cell, target)
			require.Equal(t, epoch, f.mapStatus().Epoch, "spurious failover: %s at %s", cell, target)
		}
	}

	run(primary, "m1", "TLS handshake/costly work/multi-host anonymous", "rpc/costly work/reader")
	// The reader abandoned many seconds of work. A slow host gives the process less CPU time during this second, so it
	// cannot fail the check.
	used := cpuTime(t, f.process(primary).PID)
	time.Sleep(time.Second)
	require.Less(t, cpuTime(t, f.process(primary).PID)-used, 600*time.Millisecond, "work continues after its caller disconnected")

	run(primary, "m1", "WebSocket/unread responses/reader")
	run("m1", primary, "rpc/small calls/writer")
	for _, p := range f.Processes() {
		resident := peakRSS(t, p.PID)
		t.Logf("%s had up to %d MiB of memory, and %d MiB before", p.Name, resident>>20, before[p.Name]>>20)
		// The garbage collector lets the heap double, and the map and its history have grown as well.
		require.Less(t, resident-before[p.Name], 2*attack.Memory(attack.Share(s.Limits.Clients))+32<<20, p.Name)
	}
}

// attackSetup creates the users for an attack on processes with the given memory, in bytes. The caller must set the
// addresses.
func (f *fixture) attackSetup(memory int64) attack.Setup {
	f.t.Helper()
	return attack.Setup{
		Reader: f.addUser("reader", "read"), Writer: f.addUser("writer", "write"), Neighbour: f.addUser("neighbour", "write"),
		Limits: quota.LimitsFor(memory, quota.OpenFiles()), Keys: 20_000, Timeout: awaitTimeout,
		From: func(host int) attack.Dial { // The cluster uses 127.0.0.1.
			dialer := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 1, byte(1+host))}}
			return func(ctx context.Context, network, address string) (net.Conn, error) {
				conn, err := dialer.DialContext(ctx, network, address)
				if err == nil {
					_ = conn.(*net.TCPConn).SetReadBuffer(16 << 10) // Keep unread responses on the server.
				}
				return conn, err
			}
		},
		AtPeak: func(r attack.Report) error {
			f.t.Logf("%+v", r)
			return nil
		},
	}
}

func (f *fixture) process(name string) (found cluster.ProcessInfo) {
	for _, p := range f.Processes() {
		if p.Name == name {
			found = p
		}
	}
	return found
}

// address returns the host:port of a process.
func (f *fixture) address(name string) string {
	return strings.TrimPrefix(f.process(name).URL, "http://")
}

// cpuTime returns the user and system CPU time of a process.
func cpuTime(t *testing.T, pid int) time.Duration {
	t.Helper()
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	require.NoError(t, err)
	_, rest, _ := strings.Cut(string(stat), ") ")
	var user, system time.Duration // in hundredths of a second
	_, err = fmt.Sscan(strings.Join(strings.Fields(rest)[11:13], " "), &user, &system)
	require.NoError(t, err)
	return (user + system) * 10 * time.Millisecond
}

// expectAttack raises the heartbeat expiry, because an attack competes with the cluster for CPU and may delay
// heartbeats. The integration tests cannot show that an attack causes no failover, since work takes no time there.
func (f *fixture) expectAttack() {
	f.t.Helper()
	f.admin("config", "set", "heartbeat-expiry=2s")
}

// peakRSS returns the peak resident set size of a process, in bytes.
func peakRSS(t *testing.T, pid int) int64 {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	require.NoError(t, err)
	for line := range strings.Lines(string(status)) {
		if text, ok := strings.CutPrefix(line, "VmHWM:"); ok {
			kib, err := strconv.ParseInt(strings.TrimSuffix(strings.TrimSpace(text), " kB"), 10, 64)
			require.NoError(t, err)
			return kib << 10
		}
	}
	require.Fail(t, "VmHWM not found in /proc")
	return 0
}

// probeClient repeatedly writes a key and reads it back.
type probeClient struct {
	url        string
	transport  *http.Transport
	pairs      int
	maxLatency time.Duration
	failures   []string
}

func (c *probeClient) run(ctx context.Context) {
	h := &http.Client{Timeout: requestTimeout, Transport: c.transport}
	defer h.CloseIdleConnections()
	for ctx.Err() == nil {
		c.pairs++
		value := strconv.Itoa(c.pairs)
		c.request(h, http.MethodPut, value, "204 ")
		c.request(h, http.MethodGet, "", "200 "+value)
		time.Sleep(10 * time.Millisecond) // think time
	}
}

func (c *probeClient) request(h *http.Client, method, body, want string) {
	started := time.Now()
	r, err := http.NewRequestWithContext(context.Background(), method, c.url, strings.NewReader(body))
	if err != nil {
		panic(err)
	}
	got := ""
	res, err := h.Do(r)
	if err == nil {
		var text []byte
		text, err = io.ReadAll(res.Body)
		_ = res.Body.Close() // already read
		got = fmt.Sprintf("%d %s", res.StatusCode, text)
	}
	if err != nil {
		got = err.Error()
	}
	if got != want {
		c.failures = append(c.failures, method+": "+got)
	}
	c.maxLatency = max(c.maxLatency, time.Since(started))
}
