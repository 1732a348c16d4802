// Package relay implements understudy proxy --relay, which runs in a Compose project in place of its Redis.
//
// The package may import only pkg/sys.
package relay

import (
	"context"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/wake"
)

const (
	// IdleTime is how long a stopping relay must have had no client, because Docker signals all containers together when
	// their host shuts down.
	IdleTime = 5 * time.Second
	// MaxStopTime is below the stop_grace_period that the installer writes.
	MaxStopTime = 50 * time.Second

	// DialTimeout is how long a client waits for a socket that systemd is recreating, or whose backlog is full.
	DialTimeout = 15 * time.Second
	retryDelay  = 50 * time.Millisecond

	// AnnouncementPrefix begins the abstract address of a relay's own connection, which shows the proxy that it is in use.
	//
	// An address identifies that connection without a byte being sent. No client can imitate it through the relay.
	AnnouncementPrefix = "@understudy-relay"
	// announcementInterval is the shortest time between two announcements.
	announcementInterval = 5 * time.Second

	bufferBytes = 16 << 10 // for each direction of a connection
)

// Relay runs in a container in place of Redis, and copies its clients' bytes to and from the host's proxy. It interprets
// nothing, so it keeps working through that proxy's upgrades, and the proxy's limits also bound its connections.
type Relay struct {
	// Dial connects to the proxy's [proxyunit.RelaySocketName]. from is the connection's local address, or empty for none.
	Dial func(ctx context.Context, from string) (net.Conn, error)
	Log  zerolog.Logger

	mu       sync.Mutex // guards the fields below
	clients  int
	lastSeen time.Time // when a client last connected or left
}

// DialSocket returns a [Relay.Dial] for the socket at path.
func DialSocket(path string) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, from string) (net.Conn, error) {
		var dialer net.Dialer
		if from != "" {
			dialer.LocalAddr = &net.UnixAddr{Net: "unix", Name: from}
		}
		return dialer.DialContext(ctx, "unix", path)
	}
}

// Run serves the clients of ln until ctx is done and they have left, but for at most 50 s longer. It closes ln.
func (r *Relay) Run(ctx context.Context, ln net.Listener) {
	serving, stop := context.WithCancel(context.WithoutCancel(ctx))
	var running sync.WaitGroup
	running.Go(func() { r.accept(serving, ln, &running) })
	running.Go(func() { r.announce(serving) })

	<-ctx.Done()
	r.Log.Info().Msg("relay stopping once its clients have left")
	deadline := time.Now().Add(MaxStopTime)
	time.Sleep(IdleTime)
	for !r.isIdle() && time.Now().Before(deadline) {
		time.Sleep(retryDelay)
	}

	_ = ln.Close()
	stop()
	running.Wait()
}

// announce keeps a connection to the proxy open until ctx is done. It logs no failure, because no client is affected.
func (r *Relay) announce(ctx context.Context) {
	for ctx.Err() == nil {
		next := time.Now().Add(announcementInterval)
		if conn, err := r.Dial(ctx, announcementAddress()); err == nil {
			stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
			_, _ = io.Copy(io.Discard, conn)
			stop()
			_ = conn.Close()
		}
		_ = wake.Sleep(ctx, time.Until(next))
	}
}

// announcementAddress returns a new address each time, because relays may share a network namespace.
func announcementAddress() string { return AnnouncementPrefix + "-" + rand.Text() }

func (r *Relay) isIdle() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.clients == 0 && time.Since(r.lastSeen) >= IdleTime
}

func (r *Relay) addClients(delta int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.clients += delta
	r.lastSeen = time.Now()
}

func (r *Relay) accept(ctx context.Context, ln net.Listener, running *sync.WaitGroup) {
	for {
		client, err := ln.Accept()
		switch {
		case errors.Is(err, net.ErrClosed):
			return
		case err != nil:
			r.Log.Warn().Func(logs.Sampled()).Err(err).Msg("failed to accept a connection")
			time.Sleep(retryDelay)
		default:
			running.Go(func() { r.serve(ctx, client) })
		}
	}
}

// lingerTime is how long a client has for reading its last replies, once the proxy has closed the connection.
const lingerTime = time.Second

// serve relays one connection until the proxy closes it, or ctx is done.
func (r *Relay) serve(ctx context.Context, client net.Conn) {
	defer client.Close()

	// The container's own health checks continue while it stops, and must not keep it running.
	if peer, ok := client.RemoteAddr().(*net.TCPAddr); !ok || !peer.IP.IsLoopback() {
		r.addClients(1)
		defer r.addClients(-1)
	}

	proxy, err := r.connect(ctx)
	if err != nil {
		r.Log.Error().Func(logs.Sampled()).Err(err).
			Msg("failed to reach the host's proxy: check that it is installed, and that its socket unit is active")
		return
	}
	closeBoth := func() { _ = errors.Join(client.Close(), proxy.Close()) }
	defer context.AfterFunc(ctx, closeBoth)()

	// The proxy must learn that a client has left, so that it gives no job to a dead worker. A full close would drop the
	// replies to a client that has only half-closed.
	var commands sync.WaitGroup
	commands.Go(func() {
		copyStream(proxy, client)
		closeWrite(proxy)
		copyStream(io.Discard, client)
	})

	copyStream(client, proxy)
	copyStream(io.Discard, proxy) // If the client has left, the commands that it has sent still run.
	_ = proxy.Close()

	// Closing a socket to which the client is still sending resets it, and the client then drops its unread replies.
	closeWrite(client)
	_ = client.SetReadDeadline(time.Now().Add(lingerTime)) // A broken connection fails the read too.
	commands.Wait()
}

func (r *Relay) connect(ctx context.Context) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, DialTimeout)
	defer cancel()

	for {
		conn, err := r.Dial(ctx, "")
		if err == nil || wake.Sleep(ctx, retryDelay) != nil {
			return conn, err
		}
	}
}

// copyStream copies until either side fails. It hides their types, because splicing would hold a pipe for each idle client.
func copyStream(to io.Writer, from io.Reader) {
	_, _ = io.CopyBuffer(struct{ io.Writer }{to}, struct{ io.Reader }{from}, make([]byte, bufferBytes))
}

// closeWrite half-closes conn, or closes it if it cannot.
func closeWrite(conn net.Conn) {
	if half, ok := conn.(interface{ CloseWrite() error }); !ok || half.CloseWrite() != nil {
		_ = conn.Close()
	}
}
