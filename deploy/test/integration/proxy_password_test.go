package integration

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

	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
)

func (p localProxy) putWithPassword(password string) response {
	return p.app.send(http.MethodPut, p.host+":7379/v1/kv/http", "1", "Authorization", access.Authorization("app", password))
}

// startPasswordWorker logs in and writes with all three protocols, until it is stopped or a command fails.
func (p localProxy) startPasswordWorker(password string, rounds *atomic.Int64) *process {
	redis := p.anonymousRedis()
	etcd, err := p.etcd(password)
	require.NoError(p.t, err)

	return startProcess(func(ctx context.Context) error {
		for ; ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
			for _, reply := range redis.pipeline([]string{"AUTH", password}, []string{"INCR", "rounds"}) {
				if isRedisError(reply) {
					return errors.New(reply)
				}
			}
			if res := p.putWithPassword(password); res.code() != "" {
				return res.failure()
			}
			if _, err := etcd.Put(p.t.Context(), "etcd", "1"); err != nil {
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
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		const next = "the-next-local-password"
		proxies := c.startProxies(nearProxy, nearProxy)
		writeFiles := func(text string) {
			for _, p := range proxies {
				require.NoError(t, os.WriteFile(p.passwordFile, []byte(text), 0o600))
				time.Sleep(2*time.Second + time.Millisecond)
			}
		}

		var rounds atomic.Int64
		var workers []*process
		for _, p := range proxies {
			workers = append(workers, p.startPasswordWorker(proxyPassword, &rounds))
		}
		loggedIn := proxies[0].redis()

		writeFiles(proxyPassword + "\n" + next + "\n")
		for i, p := range proxies {
			require.NoError(t, workers[i].stop())
			workers[i] = p.startPasswordWorker(next, &rounds)
			time.Sleep(time.Second)
		}
		writeFiles(next + "\n")

		for i, p := range proxies {
			require.NoError(t, workers[i].stop())

			require.Regexp(t, "^-WRONGPASS ", p.anonymousRedis().do("AUTH", proxyPassword))
			require.Equal(t, problem.Unauthenticated, p.putWithPassword(proxyPassword).code())
			_, err := p.etcd(proxyPassword)
			require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
		}
		require.Greater(t, rounds.Load(), int64(50))
		require.Equal(t, strconv.FormatInt(rounds.Load(), 10), loggedIn.do("GET", "rounds"))
	})
}
