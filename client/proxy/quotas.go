package proxy

import (
	"context"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

// limitsFor returns the quotas of a proxy. On a server, one client's watches may take all of its connections. Here, all
// programs count as one client, so watches get only three quarters of them and no calls that others would need.
//
// A connection is anonymous until it logs in, and a restarted application may open all of its connections before it logs
// in on any. The anonymous pool therefore holds as many as the client may, and a few more for health checks. Its calls
// grow alike, because etcd clients log in with one.
func limitsFor(memory int64, files int) quota.Limits {
	const perConnection = 64 << 10 // bytes, including a watch

	limits := quota.LimitsFor(memory, files)
	connections := min(memory/perConnection, int64(files)/2)
	limits.Clients[quota.Connections] = connections
	limits.Clients[quota.Watches] = connections * 3 / 4
	limits.Clients[quota.Calls] += limits.Clients[quota.Watches]

	share := connections / 2
	limits.Anonymous = quota.AnonymousPool(share + share/32)
	return limits
}

// runInBackground runs a task with quotas of its own.
func runInBackground(servers *daemon.Group, name string, task func(context.Context)) {
	servers.Go(name, func(ctx context.Context) error {
		task(access.WithCaller(ctx, quota.Caller{Kind: quota.User, Name: name}))
		return nil
	})
}
