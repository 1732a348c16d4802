package proxy

import (
	"errors"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/client/relay"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/logs"
)

const (
	// RelayStateName is the file in the state directory that records that a relay has run. Deleting it makes a running
	// proxy forget that within seconds, and the project then counts as not switched yet.
	RelayStateName = "relay-state"

	// unusedDelay outlasts a restart of the project, and the time by which Docker starts later than the proxy at boot.
	unusedDelay = 2 * time.Minute
	// maxAnnouncements limits the relays' own connections. One is enough, so the proxy closes any further ones.
	maxAnnouncements = 16
)

// relayState is the content of the file [RelayStateName].
type relayState string

const (
	relayUnknown relayState = "" // no relay has announced itself; the file is missing
	relayUsed    relayState = "used"
	relayUnused  relayState = "unused"
)

// relayUsage is the listener of the relay's socket. It notices that a Compose project has left the proxy, which happens if
// the project is started without its override, and so runs its old Redis again. It is safe for concurrent use.
//
// The clients' connections cannot show that, because an idle PHP application has none. Each [relay.Relay] therefore
// keeps a connection of its own open, its announcement. Accept hides those from the server, so they count toward no limit.
type relayUsage struct {
	net.Listener
	file string // empty without a state directory
	log  zerolog.Logger

	saved   relayState     // the file's content; only syncFile uses it
	reading sync.WaitGroup // counts the goroutines that hold announcements

	mu            sync.Mutex // guards the fields below
	state         relayState
	announcements map[net.Conn]bool // nil once the listener is closed
	lastSeen      time.Time         // when an announcement was last closed, or else the start
}

func newRelayUsage(ln net.Listener, stateDir string, log zerolog.Logger) *relayUsage {
	u := &relayUsage{Listener: ln, log: log, announcements: map[net.Conn]bool{}, lastSeen: time.Now()}
	if stateDir == "" {
		return u
	}

	u.file = filepath.Join(stateDir, RelayStateName)
	switch text, err := os.ReadFile(u.file); {
	case err != nil:
	case relayState(text) == relayUnused:
		u.state = relayUnused
	default:
		u.state = relayUsed
	}
	u.saved = u.state
	return u
}

// Accept returns the next client's connection. It implements [net.Listener].
func (u *relayUsage) Accept() (net.Conn, error) {
	for {
		conn, err := u.Listener.Accept()
		if err != nil {
			return nil, err
		}

		if peer := conn.RemoteAddr(); peer == nil || !strings.HasPrefix(peer.String(), relay.AnnouncementPrefix) {
			return conn, nil
		}
		u.holdAnnouncement(conn)
	}
}

// holdAnnouncement counts conn until its relay closes it.
func (u *relayUsage) holdAnnouncement(conn net.Conn) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.announcements == nil || len(u.announcements) >= maxAnnouncements {
		_ = conn.Close()
		return
	}

	u.announcements[conn] = true
	u.state = relayUsed
	u.reading.Go(func() {
		_, _ = io.CopyN(io.Discard, conn, 1) // A relay sends nothing.
		_ = conn.Close()

		u.mu.Lock()
		defer u.mu.Unlock()
		delete(u.announcements, conn)
		u.lastSeen = time.Now()
	})
}

// Close also closes the announcements. It implements [net.Listener].
func (u *relayUsage) Close() error {
	u.mu.Lock()
	for conn := range u.announcements {
		_ = conn.Close()
	}
	u.announcements = nil
	u.mu.Unlock()

	u.reading.Wait()
	return u.Listener.Close()
}

func (u *relayUsage) isUnused() bool { return u.currentState() == relayUnused }

func (u *relayUsage) currentState() relayState {
	u.mu.Lock()
	defer u.mu.Unlock()

	isAbandoned := len(u.announcements) == 0 && time.Since(u.lastSeen) >= unusedDelay
	if u.state == relayUsed && isAbandoned {
		u.state = relayUnused
	}
	return u.state
}

// forget discards all evidence of a relay but the announcements that are open.
func (u *relayUsage) forget() {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.announcements) == 0 {
		u.state = relayUnknown
	}
}

// syncFile saves the state for the next start, unless the installer has deleted the file. Calls must not overlap.
func (u *relayUsage) syncFile() {
	if u.file == "" {
		return
	}
	if _, err := os.Stat(u.file); u.saved != relayUnknown && errors.Is(err, fs.ErrNotExist) {
		u.saved = relayUnknown
		u.forget()
	}

	state := u.currentState()
	if state == u.saved {
		return
	}
	if err := disk.WriteFile(disk.OS(), "save the relay's state", u.file, []byte(state)); err != nil {
		u.log.Warn().Func(logs.Sampled()).Err(err).Msg("failed to save the relay's state")
		return
	}
	u.saved = state
}
