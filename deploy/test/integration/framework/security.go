package framework

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

// This file provides the cluster's secrets, certificates and users.

// SecretFile returns the path of a process's or client's secret file.
func (c *Cluster) SecretFile(name string) string { return filepath.Join(c.Dir, "secret-"+name) }

// Encryption returns a process's TLS options.
func (c *Cluster) Encryption(name string) daemon.Encryption {
	if !c.Opts.Secret && os.Getenv(SecretVariable) == "" {
		return daemon.Encryption{Insecure: true}
	}
	if _, err := os.Stat(c.SecretFile(name)); err != nil {
		c.SetSecret(name, c.Secret)
	}
	e := daemon.Encryption{SecretFile: c.SecretFile(name)}
	if _, err := os.Stat(c.CertificateFile(name)); err == nil {
		e.CertFile, e.KeyFile = c.CertificateFile(name), c.CertificateFile(name)
	}
	return e
}

// CertificateFile returns the path of a process's combined -tls-cert and -tls-key file. For most processes it does not
// exist.
func (c *Cluster) CertificateFile(name string) string {
	return filepath.Join(c.Dir, "certificate-"+name)
}

// SetSecret replaces the lines of the named process's secret file.
func (c *Cluster) SetSecret(name string, lines ...string) {
	require.NoError(c.T, os.WriteFile(c.SecretFile(name), []byte(strings.Join(lines, "\n")), 0o600))
}

// ClientDial returns the dial function for a client on host.
func (c *Cluster) ClientDial(host string) secure.Dial {
	dial, file := c.Net.Host(host).Dial, c.Encryption(host).SecretFile
	if file == "" {
		return dial
	}
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		keys, err := secure.Open(secure.Options{ // reopened on every dial, as the file may change
			SecretFile: file, Self: access.Peer{Role: access.RoleClient, Name: "root"}, Dial: dial, Log: zerolog.Nop(),
		})
		if err != nil {
			return nil, err
		}
		return keys.Dial(ctx, network, address)
	}
}

// CAFile returns the path of a file containing the output of "understudy cluster ca".
func (c *Cluster) CAFile() string {
	c.SetSecret("ca", c.Secret)
	authorities, err := secure.ReadFile(c.SecretFile("ca"))
	require.NoError(c.T, err)
	file := c.SecretFile("ca") + ".pem"
	require.NoError(c.T, os.WriteFile(file, authorities[0].PEM(), 0o600))
	return file
}

// SecretVariable enables encryption in every cluster if it is set.
const SecretVariable = "UNDERSTUDY_SECRET"

// Login is a client that authenticates with a password instead of the cluster secret.
type Login struct {
	*HTTPClient
	Name, Password string
}

// Request sends a request as the user.
func (l Login) Request(method, url, body string) Response {
	return l.Send(method, url, body, "Authorization", access.Authorization(l.Name, l.Password))
}

// UserPropagationDelay bounds the time for a user change to take effect.
const UserPropagationDelay = time.Second
