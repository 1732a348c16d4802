// Command heavy runs heavy but legitimate workloads against an etcd and against Understudy, with etcd's client and the
// same user. It fails if Understudy does not serve a workload that etcd serves. It compares outcomes, never timings.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	user = "app"
	// workloadTimeout only stops a workload that hangs. Each normally takes a second or two.
	workloadTimeout = 2 * time.Minute
)

// server is an endpoint of the etcd v3 API.
type server struct {
	name     string
	address  string
	tls      *tls.Config // nil for plaintext
	password string
}

func main() {
	log.SetFlags(0)
	etcdAddress := flag.String("etcd", "", "`address` of a new etcd, on which authentication will be enabled")
	primary := flag.String("primary", "", "`address` of the primary")
	monitor := flag.String("monitor", "", "`address` of a monitor, which forwards requests to the primary")
	caFile := flag.String("ca", "", "`file` with the cluster's CA certificate")
	passwordFile := flag.String("password-file", "", "`file` with the password of the user "+user)
	flag.Parse()

	config := &tls.Config{RootCAs: x509.NewCertPool()}
	if !config.RootCAs.AppendCertsFromPEM(readFile(*caFile)) {
		log.Fatalf("%s contains no certificate", *caFile)
	}
	password := strings.TrimSpace(string(readFile(*passwordFile)))
	etcd := server{"etcd", *etcdAddress, nil, password}
	if err := enableAuth(etcd); err != nil {
		log.Fatal("enable authentication in etcd: ", err)
	}
	ours := []server{{"primary", *primary, config, password}, {"monitor", *monitor, config, password}}

	compared, failed := 0, 0
	for _, w := range workloads() {
		if !etcd.serves(w) {
			continue // An overloaded machine can cause this, and Understudy is not at fault.
		}
		compared++
		for _, s := range ours {
			if !s.serves(w) {
				failed++
			}
		}
	}
	switch total := len(workloads()); {
	case failed > 0:
		log.Fatalf("Understudy failed %d runs of workloads that etcd serves", failed)
	case compared <= total/2:
		log.Fatalf("etcd served only %d of %d workloads, too few for a comparison", compared, total)
	default:
		fmt.Printf("Understudy serves all that etcd serves: %d of %d workloads\n", compared, total)
	}
}

func readFile(name string) []byte {
	content, err := os.ReadFile(name)
	if err != nil {
		log.Fatal(err)
	}
	return content
}

// enableAuth adds a user with read and write access to all keys, and enables authentication in etcd.
func enableAuth(etcd server) error {
	ctx, cancel := context.WithTimeout(context.Background(), workloadTimeout)
	defer cancel()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{etcd.address}, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer c.Close()
	for _, name := range []string{"root", user} {
		if _, err := c.UserAdd(ctx, name, etcd.password); err != nil {
			return err
		}
		if _, err := c.RoleAdd(ctx, name); err != nil {
			return err
		}
		if _, err := c.UserGrantRole(ctx, name, name); err != nil {
			return err
		}
	}
	if _, err := c.RoleGrantPermission(ctx, user, "\x00", "\x00", clientv3.PermissionType(clientv3.PermReadWrite)); err != nil {
		return err
	}
	_, err = c.AuthEnable(ctx)
	return err
}

// connect returns an authenticated client with its own connection. The client is closed when ctx is done.
func (s server) connect(ctx context.Context) (*clientv3.Client, error) {
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{s.address}, TLS: s.tls, Username: user, Password: s.password, Context: ctx, Logger: zap.NewNop(),
	})
	if err != nil {
		return nil, fmt.Errorf("log in: %w", err)
	}
	context.AfterFunc(ctx, func() { _ = c.Close() })
	return c, nil
}

// serves runs w, prints the outcome, and reports whether every request succeeded.
func (s server) serves(w workload) bool {
	ctx, cancel := context.WithTimeout(context.Background(), workloadTimeout)
	defer cancel()
	start := time.Now()
	c, err := s.connect(ctx)
	if err == nil {
		err = w.run(ctx, s, c)
	}
	if err != nil {
		fmt.Printf("FAIL  %-7s  %s: %v\n", s.name, w.name, err)
		return false
	}
	fmt.Printf("ok    %-7s  %s (%.1fs)\n", s.name, w.name, time.Since(start).Seconds())
	return true
}
