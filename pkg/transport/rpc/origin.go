package rpc

import (
	"context"
	"net/http"

	"understudy.example/pkg/transport/wire"
)

// monitorQuery marks the upgrade request of a monitor.
const monitorQuery = "from=monitor"

type fromMonitorKey struct{}

// upgradePath returns the path and query of a client's upgrade request.
func (o ClientOptions) upgradePath() string {
	switch {
	case o.IsLibrary:
		return Path + "?" + wire.QueryLibrary
	case o.Pool != nil && o.Pool.IsMonitor:
		return Path + "?" + monitorQuery
	}
	return Path
}

// withOrigin returns the context of the upgrade request r, marked for [IsFromMonitor].
func withOrigin(r *http.Request) context.Context {
	return context.WithValue(r.Context(), fromMonitorKey{}, r.URL.RawQuery == monitorQuery)
}

// IsFromMonitor reports whether ctx belongs to a call that a monitor forwarded. Any client can claim that, so the result
// is suitable only for statistics.
func IsFromMonitor(ctx context.Context) bool {
	fromMonitor, _ := ctx.Value(fromMonitorKey{}).(bool)
	return fromMonitor
}
