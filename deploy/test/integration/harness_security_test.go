package integration

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// This file provides the cluster's secrets, certificates and users.

// secretFile returns the path of a process's or client's secret file.
func (c *cluster) secretFile(name string) string { return filepath.Join(c.dir, "secret-"+name) }

// encryption returns a process's TLS options.
func (c *cluster) encryption(name string) daemon.Encryption {
	if !c.opts.secret && os.Getenv(secretVariable) == "" {
		return daemon.Encryption{Insecure: true}
	}
	if _, err := os.Stat(c.secretFile(name)); err != nil {
		c.setSecret(name, c.secret)
	}
	e := daemon.Encryption{SecretFile: c.secretFile(name)}
	if _, err := os.Stat(c.certificateFile(name)); err == nil {
		e.CertFile, e.KeyFile = c.certificateFile(name), c.certificateFile(name)
	}
	return e
}

// certificateFile returns the path of a process's combined -tls-cert and -tls-key file. For most processes it does not
// exist.
func (c *cluster) certificateFile(name string) string {
	return filepath.Join(c.dir, "certificate-"+name)
}

func (c *cluster) setSecret(name string, lines ...string) {
	require.NoError(c.t, os.WriteFile(c.secretFile(name), []byte(strings.Join(lines, "\n")), 0o600))
}

// clientDial returns the dial function for a client on host.
func (c *cluster) clientDial(host string) secure.Dial {
	dial, file := c.net.Host(host).Dial, c.encryption(host).SecretFile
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

// caFile returns the path of a file containing the output of "understudy cluster ca".
func (c *cluster) caFile() string {
	c.setSecret("ca", c.secret)
	authorities, err := secure.ReadFile(c.secretFile("ca"))
	require.NoError(c.t, err)
	file := c.secretFile("ca") + ".pem"
	require.NoError(c.t, os.WriteFile(file, authorities[0].PEM(), 0o600))
	return file
}

// addUser adds a user and returns a client for it on a host of the same name.
func (c *cluster) addUser(o wire.UserRequest) login {
	c.t.Helper()
	request, err := json.Marshal(o)
	require.NoError(c.t, err)
	resp := c.admin(http.MethodPost, wire.PathUsers, string(request))
	require.Empty(c.t, resp.code(), "%s", resp.body)
	var added wire.UserResponse
	require.NoError(c.t, json.Unmarshal(resp.body, &added))
	require.Empty(c.t, added.Unconfirmed)
	user, err := secure.NewLogin(secure.Credentials{User: o.Name, CAFile: c.caFile()}, c.net.Host(o.Name).Dial, zerolog.Nop())
	require.NoError(c.t, err)
	l := login{newClient(user.Dial), o.Name, added.Password}
	c.t.Cleanup(l.close)
	return l
}

func (c *cluster) grant(user string, permission protocol.Permission, mapName string) {
	c.t.Helper()
	c.mustAdmin(http.MethodPut, wire.PathUsers+"/"+user+wire.PathGrants+"/"+mapName, fmt.Sprintf(`{"permission":%q}`, permission))
}

func (c *cluster) revoke(user, mapName string) {
	c.t.Helper()
	c.mustAdmin(http.MethodDelete, wire.PathUsers+"/"+user+wire.PathGrants+"/"+mapName, "")
}

// loginFile adds a user with write permission on a map, or on all if mapName is empty, and returns its login file.
func (c *cluster) loginFile(user, mapName string) string {
	f := secure.LoginFile{
		User: user, Password: c.addUser(wire.UserRequest{Name: user, Permission: protocol.PermWrite, Map: mapName}).password,
		Monitors: c.monitorAddresses(), Map: mapName,
	}
	for _, name := range c.nodeNames() {
		f.Nodes = append(f.Nodes, address(name))
	}
	var err error
	f.Authority, err = os.ReadFile(c.caFile())
	require.NoError(c.t, err)
	name := filepath.Join(c.dir, user+".login")
	require.NoError(c.t, os.WriteFile(name, f.Text(), 0o600))
	return name
}
