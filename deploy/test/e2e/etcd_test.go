package e2e

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// etcdClient returns a client with url as its only endpoint, authenticated as a new user with write permission.
func (f *fixture) etcdClient(url string) *clientv3.Client {
	f.t.Helper()
	o := f.client("cluster", "ca")
	require.Zero(f.t, o.code, o.stderr)
	roots := x509.NewCertPool()
	require.True(f.t, roots.AppendCertsFromPEM([]byte(o.stdout)))
	o = f.client("user", "add", "ann", "--can", "write")
	require.Zero(f.t, o.code, o.stderr)
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{strings.Replace(url, "http://", "https://", 1)}, TLS: &tls.Config{RootCAs: roots},
		Username: "ann", Password: strings.TrimSpace(o.stdout), DialTimeout: requestTimeout, Logger: zap.NewNop(),
	})
	require.NoError(f.t, err)
	f.t.Cleanup(func() { _ = c.Close() }) // the cluster may be gone
	return c
}

// Kubernetes supports only certificate authentication. Certificates are rotated like passwords.
func TestEtcdClient_AuthenticatesWithCertificate(t *testing.T) {
	f := startCluster(t, encrypted)
	o := f.client("cluster", "ca")
	roots := x509.NewCertPool()
	require.True(t, roots.AppendCertsFromPEM([]byte(o.stdout)))
	login := func(dir string) *clientv3.Client {
		pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "kube.crt"), filepath.Join(dir, "kube.key"))
		require.NoError(t, err)
		c, err := clientv3.New(clientv3.Config{
			Endpoints: []string{strings.Replace(f.URL("app1"), "http://", "https://", 1)}, DialTimeout: requestTimeout, Logger: zap.NewNop(),
			TLS: &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{pair}},
		})
		require.NoError(t, err)
		t.Cleanup(func() { _ = c.Close() }) // the cluster may be gone
		return c
	}
	first, second := t.TempDir(), t.TempDir()
	o = f.client("user", "add", "kube", "--can", "write", "--cert", first)
	require.Zero(t, o.code, o.stderr)
	require.Empty(t, o.stdout, "it has no password")
	old := login(first)
	_, err := old.Put(t.Context(), "k", "1")
	require.NoError(t, err)

	o = f.client("user", "add", "kube", "--can", "write", "--cert", second)
	require.NotZero(t, o.code)
	require.Contains(t, o.stderr, "use understudy user rotate kube --cert DIR")
	o = f.client("user", "rotate", "kube", "--cert", second)
	require.Zero(t, o.code, o.stderr)
	o = f.client("user", "rotate", "kube", "--cert", second)
	require.Contains(t, o.stderr, "file exists")
	for _, c := range []*clientv3.Client{old, login(second)} {
		_, err = c.Put(t.Context(), "k", "2")
		require.NoError(t, err)
	}
	o = f.client("user", "rotate", "--finish", "kube")
	require.Zero(t, o.code, o.stderr)
	_, err = login(second).Put(t.Context(), "k", "3")
	require.NoError(t, err)
	_, err = old.Put(t.Context(), "k", "4")
	if status.Code(err) == codes.Unavailable { // The connection was closed during a retry, which happens once.
		_, err = old.Put(t.Context(), "k", "4")
	}
	require.ErrorIs(t, err, rpctypes.ErrInvalidAuthToken)
}

// A failover is transparent to an etcd client: no write fails, its watch delivers every event exactly once, and a
// contended lock stays with its holder.
func TestEtcdClient_SurvivesFailover(t *testing.T) {
	f := startCluster(t, encrypted)
	c := f.etcdClient(f.MonitorURL())
	session, err := concurrency.NewSession(c, concurrency.WithTTL(5))
	require.NoError(t, err)
	lock := concurrency.NewMutex(session, "lock")
	require.NoError(t, lock.Lock(t.Context()))

	other, err := concurrency.NewSession(c)
	require.NoError(t, err)
	service := lockpb.NewLockClient(c.ActiveConnection())
	lockResp, err := service.Lock(t.Context(), &lockpb.LockRequest{Name: []byte("service"), Lease: int64(session.Lease())})
	require.NoError(t, err)
	waiting := make(chan error, 1)
	go func() {
		_, err := service.Lock(t.Context(), &lockpb.LockRequest{Name: []byte("service"), Lease: int64(other.Lease())})
		waiting <- err
	}()

	const writes = 900
	var primary, standby string
	events := c.Watch(t.Context(), "n/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	require.True(t, (<-events).Created)
	ended := make(chan error, 1)
	go func() {
		for i := range writes {
			if _, err := c.Put(t.Context(), fmt.Sprint("n/", i%7), fmt.Sprint(i)); err != nil {
				ended <- fmt.Errorf("write %d: %w", i, err)
				return
			}
		}
		ended <- nil
	}()
	for next := 0; next < writes; {
		select {
		case err := <-ended:
			require.NoError(t, err)
			ended = nil
		case r := <-events:
			require.NoError(t, r.Err())
			for _, e := range r.Events {
				require.Equal(t, fmt.Sprint(next), string(e.Kv.Value))
				next++
				if next == writes/3 {
					primary, standby = f.roles()
					f.kill(primary)
				}
			}
		}
	}
	f.awaitTakeover(standby)
	select {
	case <-session.Done():
		t.Fatal("the lock's lease has ended")
	default:
	}
	require.Empty(t, waiting)
	_, err = service.Unlock(t.Context(), &lockpb.UnlockRequest{Key: lockResp.Key})
	require.NoError(t, err)
	require.NoError(t, <-waiting)
	require.ErrorIs(t, concurrency.NewMutex(other, "lock").TryLock(t.Context()), concurrency.ErrLocked)
	require.NoError(t, lock.Unlock(t.Context()))
	require.NoError(t, concurrency.NewMutex(other, "lock").TryLock(t.Context()))
}
