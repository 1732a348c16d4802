package e2e

import (
	"context"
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
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/netns"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/understudy"
)

// This file runs the load balancer recipes in docs/http-api.md and docs/etcd.md.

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

// recipe returns the block that contains text, with this site's paths and addresses.
func (s *proxySite) recipe(text string) string {
	for _, block := range anyBlock.FindAllStringSubmatch(document(s.t, "docs/http-api.md")+document(s.t, "docs/etcd.md"), -1) {
		if strings.Contains(block[2], text) {
			return strings.NewReplacer(
				"bind :443", "bind "+s.address, "listen 443", "listen "+s.address,
				"/etc/haproxy", s.dir, "/etc/nginx", s.dir, "site.key", "site.pem.key",
				"10.0.0.1", s.hosts["app1"].Address(), "10.0.0.2", s.hosts["app2"].Address(),
			).Replace(block[2])
		}
	}
	require.FailNow(s.t, "no recipe contains "+text)
	return ""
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

// requireSurvivesPowerLoss checks that HTTP clients with open connections see no error.
func (s *proxySite) requireSurvivesPowerLoss() {
	ctx, cancel := context.WithCancel(s.t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()

	var clients []*probeClient
	for i := range 8 {
		c := &probeClient{
			url:       fmt.Sprintf("https://shop:%s@%s/v1/kv/%%2Fapp%%2F%d", s.password, s.address, i),
			transport: &http.Transport{TLSClientConfig: s.tlsConfig("site-ca.pem")},
		}
		clients = append(clients, c)
		wg.Go(func() { c.run(ctx) })
	}
	s.await("every client has written a key that begins with a slash", func() bool {
		return strings.Count(s.client("list", "/app/").stdout, "\n") == len(clients)
	})

	s.powerOffPrimary()
	cancel()
	wg.Wait()

	if s.paused() {
		s.t.Skip("the host paused, so the proxy may have given up on both nodes")
	}
	for _, c := range clients {
		require.Empty(s.t, c.failures)
	}
}

func TestHAProxy_SurvivesPowerLoss(t *testing.T) {
	s := newProxySite(t, "haproxy")
	s.startProxy((*exec.Cmd).Start, "haproxy", "-db", "-f", s.tempFile("haproxy.cfg", s.recipe("mode http")))

	s.requireSurvivesPowerLoss()
}

func TestNginx_ServesOnlyHTTPAndSurvivesPowerLoss(t *testing.T) {
	s := newProxySite(t, "nginx")
	var config strings.Builder
	config.WriteString("daemon off; master_process off; user root; pid pid; events {} http { access_log off;\n")
	for _, module := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		config.WriteString(module + "_temp_path " + module + ";\n")
	}
	config.WriteString(s.recipe("proxy_pass") + "}")
	s.startProxy((*exec.Cmd).Start, "nginx", "-e", "stderr", "-p", s.dir, "-c", s.tempFile("nginx.conf", config.String()))

	_, err := s.openEtcd("site-ca.pem")
	require.ErrorContains(t, err, web.ProxyAdvice)
	require.Contains(t, s.cli("get", "a").stderr, web.ProxyAdvice)

	s.requireSurvivesPowerLoss()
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
