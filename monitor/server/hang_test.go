package server

import (
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	protocolmonitor "understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

// found is closed when a text is written to the log.
type found struct {
	text string
	seen chan struct{}
	once atomic.Bool
}

func (f *found) Write(line []byte) (int, error) {
	if strings.Contains(string(line), f.text) && !f.once.Swap(true) {
		close(f.seen)
	}
	return len(line), nil
}

// A monitor whose rules hang still accepts connections. Its watchdog must see it all the same.
// Bubbles have no such locks, so this is real time.
func TestTheWatchdogEndsAMonitorWhoseRulesHang(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, ln.Close())
	log := &found{text: `"will_be_ended":true`, seen: make(chan struct{})}
	said := make(chan string, 1000)
	o := DefaultOptions()
	o.Listen, o.Data, o.Log = ln.Addr().String(), t.TempDir(), zerolog.New(log)
	o.SecretFile = filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(o.SecretFile, []byte(secure.NewLine()), 0o600))
	o.Supervisor = daemon.Supervisor{Watchdog: 2 * time.Second, Notify: func(m string) error { said <- m; return nil }}
	require.NoError(t, o.Secure(access.Peer{Role: access.RoleMonitor, Name: o.Name}))

	port, err := o.Network.Listen(t.Context(), o.Listen)
	require.NoError(t, err)
	m, err := open(t.Context(), o)
	require.NoError(t, err)
	g := daemon.NewGroup(t.Context(), o.Log)
	g.Go("coordinator", m.coordinator.Run)
	m.port.Start(g, port)
	defer func() {
		g.Stop()
		require.NoError(t, g.Wait())
		require.NoError(t, m.registry.Close())
	}()
	require.Equal(t, "READY=1", <-said)
	for range 3 {
		require.Equal(t, "WATCHDOG=1", <-said)
	}

	hangs, goOn := make(chan struct{}), make(chan struct{})
	go func() {
		_ = m.coordinator.Event(func(*protocolmonitor.Monitor, time.Time) { close(hangs); <-goOn })
	}()
	<-hangs
	for len(said) > 0 {
		<-said
	}
	<-log.seen
	require.LessOrEqual(t, len(said), 1, "an answer may have been on its way")
	close(goOn)
	for range 3 {
		require.Equal(t, "WATCHDOG=1", <-said)
	}
}
