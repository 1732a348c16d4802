package cluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"

	"github.com/rs/zerolog"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

// SecretFile returns the path of the cluster's secret file, or "" if there is none.
func (c *Cluster) SecretFile() string { return *c.secretFile.Load() }

// UseSecret makes c connect using the secret in file. Tests call it after rotating the processes' secret.
func (c *Cluster) UseSecret(file string) { c.secretFile.Store(&file) }

func (o *Options) secretFile() string {
	if !o.Secure {
		return ""
	}
	return filepath.Join(o.Dir, "secret")
}

// CAFile returns the path of the CA certificate, for use with curl.
func (c *Cluster) CAFile() string { return c.opts.caFile() }

func (o *Options) caFile() string { return filepath.Join(o.Dir, "ca.pem") }

// ensureSecret creates the secret if it does not exist, and writes its CA certificate.
func (o *Options) ensureSecret() error {
	if !o.Secure {
		return nil
	}
	if _, err := os.Stat(o.secretFile()); errors.Is(err, fs.ErrNotExist) {
		if err := os.WriteFile(o.secretFile(), []byte(secure.GenerateSecret()+"\n"), 0o600); err != nil {
			return fmt.Errorf("write the secret: %w", err)
		}
	}
	authorities, err := secure.ReadFile(o.secretFile())
	if err != nil {
		return err
	}
	if err := os.WriteFile(o.caFile(), authorities[0].PEM(), 0o644); err != nil {
		return fmt.Errorf("write the certificate: %w", err)
	}
	return nil
}

// secretFlags returns the flags that pass the secret to a process.
func (o *Options) secretFlags() []string {
	if !o.Secure {
		return nil
	}
	return []string{"-secret-file", o.secretFile()}
}

// Dial connects to a cluster process like [net.Dialer.DialContext], authenticating as the root client. If the cluster
// has a secret, the returned connection is already encrypted, so HTTP requests always use the http scheme.
func (c *Cluster) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	return c.DialAs(access.Peer{Role: access.RoleClient, Name: "root"})(ctx, network, address)
}

// DialAs returns a function like [Cluster.Dial] that authenticates as self.
func (c *Cluster) DialAs(self access.Peer) secure.Dial {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		return c.dial(ctx, self, network, address)
	}
}

func (c *Cluster) dial(ctx context.Context, self access.Peer, network, address string) (net.Conn, error) {
	dial := (&net.Dialer{Timeout: requestTimeout}).DialContext
	if c.SecretFile() == "" {
		return dial(ctx, network, address)
	}
	keys, err := secure.Open(secure.Options{ // not cached, because a test may change the file
		SecretFile: c.SecretFile(), Self: self, Dial: dial, Log: zerolog.Nop(),
	})
	if err != nil {
		return nil, err
	}
	return keys.Dial(ctx, network, address)
}
