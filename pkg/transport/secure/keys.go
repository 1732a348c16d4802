package secure

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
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

// deletedLineGrace is how long the connections of a deleted line stay open, so that pending HTTP requests are
// answered. The other protocols repeat their requests on the next connection.
const deletedLineGrace = time.Second

// Options are the settings of [Open]. Self is required, and SecretFile or Secret.
type Options struct {
	SecretFile string
	Secret     []*Authority // from [ParseSecret], for a secret that no file has yet
	Self       access.Peer  // the identity in this process's certificate
	Dial       Dial         // connects without encryption; nil for a process that only listens
	// Plain also accepts connections without encryption. If a handshake fails for any reason but another secret, it
	// dials again without encryption. So a running cluster can switch to encryption one process at a time.
	Plain bool
	// KeepIdleConns keeps encrypted connections ready for [Keys.Dial] while [Keys.Run] runs.
	KeepIdleConns bool

	// Hosts are the names and IP addresses in a server's certificate for unauthenticated clients. It always has
	// localhost, and the address that the client has connected to.
	Hosts []string
	// CertFile and KeyFile may hold an operator's certificate, which replaces that server certificate.
	CertFile, KeyFile string
	Log               zerolog.Logger
}

// Keys encrypts the connections of a process that has the secret. Its methods may be called concurrently.
//
// The secret can be replaced while the process runs. Deleting a line must also end the connections that were verified
// by it, or a holder of the old secret could stay connected. So Keys tracks all connections between members. apply
// first publishes the new lines, and then looks through the connections under mu. register checks the line under mu.
// So a handshake that overlaps with the deletion is either refused, or found and closed.
type Keys struct {
	opts         Options
	key          *ecdsa.PrivateKey               // the key of all certificates that this process derives; never stored
	secret       fileSource[[]*Authority]        // after Open, used only by reread
	operatorCert fileSource[operatorCertificate] // after Open, used only by reread
	current      atomic.Pointer[tlsConfigs]      // replaced when a file has changed
	failures     failures
	plain        plainHosts
	idlePool     idlePool

	mu    sync.Mutex         // guards conns
	conns map[*Conn]struct{} // the open connections to and from members
}

// Open reads the files that o names, and returns their keys. [Keys.Run] reads them again when they change.
func Open(o Options) (*Keys, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	k := &Keys{
		opts:         o,
		key:          key,
		secret:       secretFile(o.SecretFile),
		operatorCert: certificateFiles(o.CertFile, o.KeyFile),
		failures:     failures{log: o.Log},
		conns:        map[*Conn]struct{}{},
	}
	if o.Secret != nil {
		k.secret = constantSource(o.Secret)
	}
	k.idlePool.connect = k.connect
	if _, err := k.secret.read(); err != nil {
		return nil, fmt.Errorf("read the secret: %w", err)
	}
	if _, err := k.operatorCert.read(); err != nil {
		return nil, fmt.Errorf("read the certificate: %w", err)
	}
	if info, err := os.Stat(o.SecretFile); err == nil && info.Mode()&0o007 != 0 {
		o.Log.Warn().Str("file", o.SecretFile).
			Msg("secret file is world-accessible, so any local user can control the cluster: run chmod 600")
	}
	k.apply()
	return k, nil
}

// Run applies changes of the files, and maintains the spare connections, until ctx ends. A file that cannot be used is
// logged, and changes nothing. Run also logs an operator's certificate that has expired, or will soon. Run always
// returns nil.
func (k *Keys) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	if k.opts.KeepIdleConns {
		wg.Go(func() { k.idlePool.run(ctx) })
	}
	defer wg.Wait()
	logged := k.logExpiry("")
	poll(ctx, func() {
		k.reread()
		logged = k.logExpiry(logged)
		if lines := k.Lines(); len(lines) > 1 {
			k.idlePool.migrate(lines[len(lines)-1])
		}
	})
	return nil
}

// logExpiry returns the present problem of the operator's certificate, and logs it unless it is the same as last.
// An expired certificate does not stop the process: members and clients with the secret never see it.
func (k *Keys) logExpiry(last string) string {
	e, now := &wire.Encryption{Expires: k.Expires()}, time.Now()
	text := e.CertificateProblem(k.opts.Self.Name, now)
	switch {
	case text == "" || text == last:
	case e.HasExpired(now):
		k.opts.Log.Error().Msg(text)
	default:
		k.opts.Log.Warn().Msg(text)
	}
	return text
}

// reread applies changes of the files. It must not be called concurrently.
func (k *Keys) reread() {
	secretChanged := k.secret.reread(k.opts.Log)
	certChanged := k.operatorCert.reread(k.opts.Log)
	if secretChanged || certChanged {
		k.apply()
		k.opts.Log.Info().Int("lines", len(k.Lines())).Msg("secret or certificate reloaded")
	}
}

// apply makes new handshakes use what was read from the files. It closes the connections of deleted lines after
// deletedLineGrace.
func (k *Keys) apply() {
	k.current.Store(k.configure(k.secret.value, k.operatorCert.value))
	k.mu.Lock()
	defer k.mu.Unlock()
	for c := range k.conns {
		if !k.hasLine(c.line) && !c.ending.Swap(true) {
			time.AfterFunc(deletedLineGrace, func() { _ = c.Close() }) // A second Close does no harm.
		}
	}
}

// register adds a member's connection to those that are closed when their line is deleted. It returns false if the
// line is already deleted.
func (k *Keys) register(c *Conn) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.hasLine(c.line) {
		return false
	}
	k.conns[c] = struct{}{}
	return true
}

func (k *Keys) unregister(c *Conn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.conns, c)
}

func (k *Keys) hasLine(line string) bool { return slices.Contains(k.Lines(), line) }

// Lines returns the ids of the secret's lines, in order.
func (k *Keys) Lines() []string {
	var ids []string
	for _, a := range k.current.Load().authorities {
		ids = append(ids, a.ID)
	}
	return ids
}

// Expires returns when the operator's certificate expires. It returns the zero time if there is none, or k is nil.
func (k *Keys) Expires() time.Time {
	if k == nil {
		return time.Time{}
	}
	return k.current.Load().expires
}

// Status describes the encryption for the cluster's status. It returns nil if k is nil.
func (k *Keys) Status() *wire.Encryption {
	if k == nil {
		return nil
	}
	return &wire.Encryption{Lines: k.Lines(), Plain: k.plain.hosts(), Expires: k.Expires()}
}

// Failed returns how many incoming connections were refused with a kind of failure.
func (k *Keys) Failed(kind Failure) uint64 {
	k.failures.mu.Lock()
	defer k.failures.mu.Unlock()
	return k.failures.byKind[kind]
}

// secretFile returns the source of the authorities in a secret file.
func secretFile(name string) fileSource[[]*Authority] {
	return fileSource[[]*Authority]{
		files: []string{name},
		parse: func(texts [][]byte) ([]*Authority, error) { return ParseSecret(name, texts[0]) },
	}
}

// operatorCertificate is the content of --tls-cert and --tls-key. It is zero without these flags.
type operatorCertificate struct {
	pair *tls.Certificate
	// expires is the earliest end in the chain, because clients also refuse an expired intermediate certificate.
	expires time.Time
}

// certificateFiles returns the source of an operator's certificate. cert and key may be empty.
func certificateFiles(cert, key string) fileSource[operatorCertificate] {
	if cert == "" {
		return constantSource(operatorCertificate{})
	}
	return fileSource[operatorCertificate]{
		files: []string{cert, key},
		parse: func(texts [][]byte) (operatorCertificate, error) {
			pair, err := tls.X509KeyPair(texts[0], texts[1])
			if err != nil {
				return operatorCertificate{}, fmt.Errorf("%s and %s are not a valid certificate and key pair: %w", cert, key, err)
			}
			return operatorCertificate{&pair, earliestExpiry(pair.Certificate)}, nil
		},
	}
}

// earliestExpiry returns when the first certificate of a chain expires. It skips those that package x509 cannot parse:
// the libraries of clients may accept them.
func earliestExpiry(chain [][]byte) (earliest time.Time) {
	for _, raw := range chain {
		if cert, err := x509.ParseCertificate(raw); err == nil && (earliest.IsZero() || cert.NotAfter.Before(earliest)) {
			earliest = cert.NotAfter
		}
	}
	return earliest
}
