package e2e

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/netns"
	"understudy.example/pkg/testkit/markdown"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/understudy"
)

// This file tests the advice on load balancers in docs/http-api.md and pkg/api/etcdapi/README.md.

// proxySite holds the files of a proxy in front of a cluster, and of the user shop.
type proxySite struct {
	*fixture
	dir, address, password string
}

func newProxySite(t *testing.T, program string) *proxySite {
	// Other clusters would delay TLS handshakes beyond the recipes' timeouts.
	f := startSerialCluster(t, encrypted, withNamespaces, func(f *fixture, o *cluster.Options) {
		host, err := f.net.Add("proxy")
		require.NoError(t, err)
		f.hosts["proxy"] = host
		o.NodeFlags = append(o.NodeFlags, "-host", "kv.example,"+host.Address())
	})
	requireProgram(t, program)

	s := &proxySite{fixture: f, dir: t.TempDir(), address: freeAddress(t), password: f.addUser("shop", "write")}
	require.NoError(t, os.WriteFile(s.path("ca.pem"), []byte(f.client("cluster", "ca").stdout), 0o600))
	require.NoError(t, os.WriteFile(s.path("password"), []byte(s.password), 0o600))
	newIssuer(t, s.path("site-ca.pem")).issue(t, 1, s.path("site.pem"), s.path("site.pem.key"))
	return s
}

func (s *proxySite) path(name string) string { return filepath.Join(s.dir, name) }

// recipe returns the block that contains text, with this site's addresses.
func (s *proxySite) recipe(text string) string {
	return strings.NewReplacer(
		"bind :443", "bind "+s.address,
		"10.0.0.1", s.hosts["app1"].Address(), "10.0.0.2", s.hosts["app2"].Address(),
	).Replace(markdown.Containing(s.t, document(s.t, "pkg/api/etcdapi/README.md"), text)[0])
}

func (s *proxySite) startProxy(begin func(*exec.Cmd) error, program string, args ...string) {
	cmd := exec.CommandContext(s.t.Context(), program, args...)
	cmd.Stderr = s.t.Output()
	start(s.t, cmd, begin)

	s.await(program+" listens", func() bool {
		conn, err := new(net.Dialer).DialContext(s.t.Context(), "tcp", s.address)
		return err == nil && conn.Close() == nil
	})
}

func (s *proxySite) tlsConfig(caFile string) *tls.Config {
	authority, err := os.ReadFile(s.path(caFile))
	require.NoError(s.t, err)
	roots := x509.NewCertPool()
	require.True(s.t, roots.AppendCertsFromPEM(authority))
	return &tls.Config{RootCAs: roots}
}

// cli runs the client through an HTTP proxy, as the user shop.
func (s *proxySite) cli(args ...string) runResult {
	return s.run(binaries.Client, append(args, "--monitor", s.address, "--secret-file=",
		"--user", "shop", "--password-file", s.path("password"), "--ca-file", s.path("site-ca.pem"))...)
}

func (s *proxySite) openEtcd(caFile string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints: []string{s.address}, TLS: s.tlsConfig(caFile), Username: "shop", Password: s.password,
		DialTimeout: requestTimeout, Logger: zap.NewNop(),
	})
}

// powerOffPrimary drops all packets of the primary's machine, so that no connection is closed.
func (s *proxySite) powerOffPrimary() {
	primary, standby := s.roles()
	require.NoError(s.t, s.hosts[primary].SetUp(false))
	s.awaitTakeover(standby)
}

// nginxConfig has the settings that docs/http-api.md recommends. Its arguments are the listening address, the directory
// of the certificates, and a node's host.
const nginxConfig = `daemon off; master_process off; user root; pid pid; events {}
http {
	access_log off;
	client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
	upstream kv.example { server %[3]s:8080; }
	server {
		listen %[1]s ssl http2;
		ssl_protocols TLSv1.2 TLSv1.3;
		ssl_certificate %[2]s/site.pem;
		ssl_certificate_key %[2]s/site.pem.key;
		merge_slashes off;
		proxy_next_upstream off;
		proxy_http_version 1.1;
		proxy_ssl_verify on;
		proxy_ssl_trusted_certificate %[2]s/ca.pem;
		location / { proxy_pass https://kv.example/; }
	}
}`

func TestNginx_ServesOnlyHTTP(t *testing.T) {
	s := newProxySite(t, "nginx")
	config := fmt.Sprintf(nginxConfig, s.address, s.dir, s.hosts["app1"].Address())
	s.startProxy((*exec.Cmd).Start, "nginx", "-e", "stderr", "-p", s.dir, "-c", s.tempFile("nginx.conf", config))

	_, err := s.openEtcd("site-ca.pem")
	require.ErrorContains(t, err, httpx.ProxyAdvice)
	require.Contains(t, s.cli("get", "a").stderr, httpx.ProxyAdvice)

	client := &http.Client{Timeout: requestTimeout, Transport: &http.Transport{TLSClientConfig: s.tlsConfig("site-ca.pem")}}
	defer client.CloseIdleConnections()
	probe := &probeClient{url: fmt.Sprintf("https://shop:%s@%s/v1/kv/%%2Fapp%%2Fport", s.password, s.address)}
	probe.request(client, http.MethodPut, "80", "204 ")
	require.Empty(t, probe.failures)
	require.Equal(t, "80", s.client("get", "/app/port", "--raw").stdout)
}

func TestTCPProxy_ServesAllClientsThroughPowerLoss(t *testing.T) {
	s := newProxySite(t, "haproxy")
	host := s.hosts["proxy"]
	s.address = host.Address() + ":443"
	s.startProxy(host.Start, "haproxy", "-db", "-f", s.tempFile("haproxy.cfg", s.recipe("mode tcp")))

	// The clients can reach the nodes only through the proxy.
	s.admin("user", "add", "app", "--can", "write", "--write-login", s.path("login"))
	text, err := os.ReadFile(s.path("login"))
	require.NoError(t, err)
	login := s.tempFile("proxy.login", regexp.MustCompile(`[\d.]+:8080`).ReplaceAllString(string(text), s.address))
	for _, node := range s.Nodes() {
		s.net.SetBoth(netns.Client, node, netns.Link{Cut: true})
	}

	library, err := understudy.Open(understudy.Options{LoginFile: login, RequestTimeout: requestTimeout})
	require.NoError(t, err)
	defer library.Close()

	for _, value := range []string{"before", "after"} {
		if value == "after" {
			s.powerOffPrimary()
		}
		_, err := library.Put(t.Context(), "k", []byte(value))
		require.NoError(t, err)

		got := s.run("env", "-i", binaries.Client, "get", "k", "--raw", "--login", login, "--timeout", requestTimeout.String())
		require.Equal(t, value, got.stdout, got.stderr)

		etcd, err := s.openEtcd("ca.pem")
		require.NoError(t, err)
		res, err := etcd.Get(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, value, string(res.Kvs[0].Value))
		_ = etcd.Close()
	}
}
