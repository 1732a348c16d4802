package redis

import (
	"context"
	"errors"
	"net/http"
	"os"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
)

func putWithPassword(p framework.LocalProxy, password string) framework.Response {
	return p.App.Send(http.MethodPut, p.Host+":7379/v1/kv/http", "1", "Authorization", access.Authorization("app", password))
}

// startPasswordWorker logs in and writes with all three protocols, until it is stopped or a command fails.
func startPasswordWorker(p framework.LocalProxy, password string, rounds *atomic.Int64) *framework.Process {
	redis := p.AnonymousRedis()
	etcd, err := p.Etcd(password)
	require.NoError(p.T, err)

	return framework.StartProcess(func(ctx context.Context) error {
		for ; ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
			for _, reply := range redis.Pipeline([]string{"AUTH", password}, []string{"INCR", "rounds"}) {
				if framework.IsRedisError(reply) {
					return errors.New(reply)
				}
			}
			if res := putWithPassword(p, password); res.Code() != "" {
				return res.Failure()
			}
			if _, err := etcd.Put(p.T.Context(), "etcd", "1"); err != nil {
				return err
			}
			rounds.Add(1)
		}
		return nil
	})
}

// The password changes on two hosts under running workers, as in docs/proxy.md.
func TestProxy_RotatesLocalPassword(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		const next = "the-next-local-password"
		proxies := c.Clients.StartProxies(nearProxy, nearProxy)
		writeFiles := func(text string) {
			for _, p := range proxies {
				require.NoError(t, os.WriteFile(p.PasswordFile, []byte(text), 0o600))
				time.Sleep(2*time.Second + time.Millisecond)
			}
		}

		var rounds atomic.Int64
		var workers []*framework.Process
		for _, p := range proxies {
			workers = append(workers, startPasswordWorker(p, framework.ProxyPassword, &rounds))
		}
		loggedIn := proxies[0].Redis()

		writeFiles(framework.ProxyPassword + "\n" + next + "\n")
		for i, p := range proxies {
			require.NoError(t, workers[i].Stop())
			workers[i] = startPasswordWorker(p, next, &rounds)
			time.Sleep(time.Second)
		}
		writeFiles(next + "\n")

		for i, p := range proxies {
			require.NoError(t, workers[i].Stop())

			require.Regexp(t, "^-WRONGPASS ", p.AnonymousRedis().Do("AUTH", framework.ProxyPassword))
			require.Equal(t, problem.Unauthenticated, putWithPassword(p, framework.ProxyPassword).Code())
			_, err := p.Etcd(framework.ProxyPassword)
			require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
		}
		require.Greater(t, rounds.Load(), int64(50))
		require.Equal(t, strconv.FormatInt(rounds.Load(), 10), loggedIn.Do("GET", "rounds"))
	})
}
