package secure

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// lastRequests is how long the connections of a deleted line go on, so that pending HTTP
// requests are answered. The other protocols send them again on the next connection.
const lastRequests = time.Second

// Options are what [Open] needs. SecretFile and Self are required.
type Options struct {
	SecretFile string
	Self       access.Peer // this process
	Dial       Dial        // connects without encryption; nil for a process that only listens
	// Plain also accepts connections without encryption, and makes one where encryption fails:
	// for a cluster that is on its way to encryption.
	Plain bool
	// Spares keeps connections ready while [Keys.Run] runs.
	Spares bool

	// The rest is for servers. Hosts are the names and IP addresses by which strangers call
	// this process, besides localhost and the address that they connect to.
	Hosts []string
	// CertFile and KeyFile, if any, have a certificate for strangers in place of the secret's.
	CertFile, KeyFile string
	Log               zerolog.Logger
}

// Keys are what a process needs to encrypt its connections. Its methods may be called
// concurrently.
type Keys struct {
	opts    Options
	key     *ecdsa.PrivateKey        // of this run of the process
	secret  source[[]*Authority]     // only reread uses it
	own     source[*tls.Certificate] // as above
	current atomic.Pointer[configs]  // replaced when a file has changed
	failed  failures
	plain   plainHosts
	spares  spares

	mu    sync.Mutex // guards conns
	conns map[*Conn]struct{}
}

// Open reads the files. [Keys.Run] reads them again when they change.
func Open(o Options) (*Keys, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	k := &Keys{
		opts: o, key: key, secret: secretFile(o.SecretFile), own: certificateFiles(o.CertFile, o.KeyFile),
		failed: failures{log: o.Log}, conns: map[*Conn]struct{}{},
	}
	k.spares.connect = k.connect
	if _, err := k.secret.read(); err != nil {
		return nil, fmt.Errorf("read the secret: %w", err)
	}
	if _, err := k.own.read(); err != nil {
		return nil, fmt.Errorf("read the certificate: %w", err)
	}
	if info, err := os.Stat(o.SecretFile); err == nil && info.Mode()&0o007 != 0 {
		o.Log.Warn().Str("file", o.SecretFile).Msg("every user of this machine can read the secret, and so control the cluster: chmod 600")
	}
	k.use()
	return k, nil
}

// Run applies changes of the files until ctx ends. An unreadable file changes nothing. Run also
// keeps the spare connections.
func (k *Keys) Run(ctx context.Context) error {
	var sparing sync.WaitGroup
	if k.opts.Spares {
		sparing.Go(func() { k.spares.run(ctx) })
	}
	defer sparing.Wait()
	again(ctx, func() {
		k.reread()
		if lines := k.Lines(); len(lines) > 1 {
			k.spares.moveTo(lines[len(lines)-1])
		}
	})
	return nil
}

// reread applies changes of the files. It must not be called concurrently.
func (k *Keys) reread() {
	secret, own := k.secret.reread(k.opts.Log), k.own.reread(k.opts.Log)
	if secret || own {
		k.use()
		k.opts.Log.Info().Int("lines", len(k.Lines())).Msg("secret or certificate read again")
	}
}

// use applies what was read, and ends the members' connections that rest on a deleted line.
func (k *Keys) use() {
	k.current.Store(k.configure(k.secret.value, k.own.value))
	k.mu.Lock()
	defer k.mu.Unlock()
	for c := range k.conns {
		if !k.has(c.line) && !c.ending.Swap(true) {
			time.AfterFunc(lastRequests, func() { _ = c.Close() }) // its owner may have closed it
		}
	}
}

// keep adds a member's connection to those that end with their line. It returns false if the
// line was deleted meanwhile.
func (k *Keys) keep(c *Conn) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.has(c.line) {
		return false
	}
	k.conns[c] = struct{}{}
	return true
}

func (k *Keys) forget(c *Conn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.conns, c)
}

func (k *Keys) has(line string) bool { return slices.Contains(k.Lines(), line) }

// Lines returns the ids of the secret's lines, in order.
func (k *Keys) Lines() []string {
	var ids []string
	for _, a := range k.current.Load().authorities {
		ids = append(ids, a.ID)
	}
	return ids
}

// Status describes the encryption for others. Without keys it is nil.
func (k *Keys) Status() *wire.Encryption {
	if k == nil {
		return nil
	}
	return &wire.Encryption{Lines: k.Lines(), Plain: k.plain.hosts()}
}

// Failed returns how many connections were refused for a kind of reason.
func (k *Keys) Failed(kind Failure) uint64 {
	k.failed.mu.Lock()
	defer k.failed.mu.Unlock()
	if c := k.failed.by[kind]; c != nil {
		return c.all
	}
	return 0
}

// secretFile is the source of the authorities.
func secretFile(name string) source[[]*Authority] {
	return source[[]*Authority]{files: []string{name}, parse: func(texts [][]byte) ([]*Authority, error) { return parse(name, texts[0]) }}
}

// certificateFiles is the source of an operator's own certificate; nil if there is none.
func certificateFiles(cert, key string) source[*tls.Certificate] {
	s := fixed[*tls.Certificate](nil)
	if cert != "" {
		s.files = []string{cert, key}
		s.parse = func(texts [][]byte) (*tls.Certificate, error) {
			pair, err := tls.X509KeyPair(texts[0], texts[1])
			if err != nil {
				return nil, fmt.Errorf("%s and %s are no certificate with its key: %w", cert, key, err)
			}
			return &pair, nil
		}
	}
	return s
}
