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

// revokedSecretGrace is how long connections that use a revoked secret stay open, so that pending HTTP requests can
// complete. The other protocols retry their requests on a new connection.
const revokedSecretGrace = time.Second

// Options configures [Open]. Self and either SecretFile or Secret are required.
type Options struct {
	SecretFile string
	Secret     []*Authority // from [ParseSecret], for a secret not yet written to a file
	Self       access.Peer  // the identity in this process's certificate
	Dial       Dial         // plaintext dialer; nil if the process only listens
	// AllowPlaintext also accepts plaintext connections, and redials in plaintext if a handshake fails for any reason
	// other than a different secret. This lets a running cluster enable TLS one process at a time.
	AllowPlaintext bool
	// KeepIdleConns keeps TLS connections ready for [Keys.Dial] while [Keys.Run] is running.
	KeepIdleConns bool

	// Hosts are the names and IP addresses in the server certificate presented to unauthenticated clients. The
	// certificate always includes localhost and the address that the client connected to.
	Hosts []string
	// CertFile and KeyFile optionally name an operator-supplied certificate that replaces the derived server
	// certificate.
	CertFile, KeyFile string
	Log               zerolog.Logger
}

// Keys provides TLS for a process that has the secret. It is safe for concurrent use.
//
// The secret can be rotated at run time. Revoking a secret, by deleting it from the file, must also close the
// connections it verified, or a holder of the old secret could stay connected, so Keys tracks all member connections.
// apply publishes the new secrets and then scans the connections under mu, while register checks the secret under mu. A
// handshake that races with the revocation is therefore either rejected, or found and closed.
type Keys struct {
	opts         Options
	key          *ecdsa.PrivateKey               // key for all certificates this process derives; never persisted
	secret       fileSource[[]*Authority]        // after Open, used only by reload
	operatorCert fileSource[operatorCertificate] // after Open, used only by reload
	current      atomic.Pointer[tlsConfigs]      // replaced when a file changes
	failures     failures
	plain        plainHosts
	idlePool     idlePool

	mu    sync.Mutex         // guards conns
	conns map[*Conn]struct{} // open connections to and from members
}

// Open loads the files named in o. [Keys.Run] reloads them when they change.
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

// Run reloads changed files and maintains the idle connections until ctx is done. An invalid file is logged and
// ignored. Run also logs when the operator's certificate has expired or is about to. It always returns nil.
func (k *Keys) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	if k.opts.KeepIdleConns {
		wg.Go(func() { k.idlePool.run(ctx) })
	}
	defer wg.Wait()
	logged := k.logExpiry("")
	poll(ctx, func() {
		k.reload()
		logged = k.logExpiry(logged)
		if ids := k.SecretIDs(); len(ids) > 1 {
			k.idlePool.migrate(ids[len(ids)-1])
		}
	})
	return nil
}

// logExpiry returns the current expiry warning for the operator's certificate, and logs it if it differs from last. An
// expired certificate is not fatal, because members and clients with the secret never see it.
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

// reload reloads any changed files. It must not be called concurrently.
func (k *Keys) reload() {
	secretChanged := k.secret.reload(k.opts.Log)
	certChanged := k.operatorCert.reload(k.opts.Log)
	if secretChanged || certChanged {
		k.apply()
		k.opts.Log.Info().Int("lines", len(k.SecretIDs())).Msg("secret or certificate reloaded")
	}
}

// apply publishes the loaded files to new handshakes, and closes connections that use revoked secrets after
// revokedSecretGrace.
func (k *Keys) apply() {
	k.current.Store(k.configure(k.secret.value, k.operatorCert.value))
	k.mu.Lock()
	defer k.mu.Unlock()
	for c := range k.conns {
		if !k.hasSecret(c.secretID) && !c.draining.Swap(true) {
			time.AfterFunc(revokedSecretGrace, func() { _ = c.Close() }) // Closing twice is harmless.
		}
	}
}

// register tracks a member connection so that it is closed when its secret is revoked. It returns false if the secret has
// already been revoked.
func (k *Keys) register(c *Conn) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.hasSecret(c.secretID) {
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

func (k *Keys) hasSecret(secretID string) bool { return slices.Contains(k.SecretIDs(), secretID) }

// SecretIDs returns the IDs of the secrets, in file order.
func (k *Keys) SecretIDs() []string {
	var ids []string
	for _, a := range k.current.Load().authorities {
		ids = append(ids, a.ID)
	}
	return ids
}

// Expires returns the expiry of the operator's certificate, or the zero time if there is none or k is nil.
func (k *Keys) Expires() time.Time {
	if k == nil {
		return time.Time{}
	}
	return k.current.Load().expires
}

// Status returns the encryption state for the cluster status, or nil if k is nil.
func (k *Keys) Status() *wire.Encryption {
	if k == nil {
		return nil
	}
	return &wire.Encryption{SecretIDs: k.SecretIDs(), PlaintextHosts: k.plain.hosts(), Expires: k.Expires()}
}

// FailureCount returns the number of incoming connections rejected with the given kind of failure.
func (k *Keys) FailureCount(kind Failure) uint64 {
	k.failures.mu.Lock()
	defer k.failures.mu.Unlock()
	return k.failures.byKind[kind]
}

// secretFile returns a source for the CAs of a secret file.
func secretFile(name string) fileSource[[]*Authority] {
	return fileSource[[]*Authority]{
		files: []string{name},
		parse: func(texts [][]byte) ([]*Authority, error) { return ParseSecret(name, texts[0]) },
	}
}

// operatorCertificate is the certificate loaded from --tls-cert and --tls-key. It is zero if they are not set.
type operatorCertificate struct {
	pair *tls.Certificate
	// expires is the earliest expiry in the chain, because clients also reject an expired intermediate certificate.
	expires time.Time
}

// certificateFiles returns a source for the operator's certificate. cert and key may be empty.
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

// earliestExpiry returns the earliest expiry in a certificate chain. It skips certificates that crypto/x509 cannot
// parse, because client libraries may still accept them.
func earliestExpiry(chain [][]byte) (earliest time.Time) {
	for _, raw := range chain {
		if cert, err := x509.ParseCertificate(raw); err == nil && (earliest.IsZero() || cert.NotAfter.Before(earliest)) {
			earliest = cert.NotAfter
		}
	}
	return earliest
}
